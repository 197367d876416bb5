# Five nodes whose networks keep their logs and states in SeaweedFS, an S3 server:
#
#     docker compose up --build --detach
#     docker compose exec first p2pnet members

x-keys: &keys
  AWS_ACCESS_KEY_ID: p2pnet
  AWS_SECRET_ACCESS_KEY: only-within-compose

x-node: &node
  build: .
  image: p2pnet
  stop_grace_period: 45s  # to move its VNodes to others
  environment:
    <<: *keys
    AWS_REGION: us-east-1
    AWS_ENDPOINT_URL: http://s3:8333

services:
  s3:
    # Not an earlier version: there several writers can win one conditional write, and fork a log.
    image: chrislusf/seaweedfs:4.18
    entrypoint: ["weed"]
    command:
      - server
      - -dir=/data
      - -ip=127.0.0.1  # only the S3 port is open to other containers: the others ask for no keys
      - -s3
      - -s3.ip.bind=0.0.0.0
      - -s3.port.iceberg=0
      - -master.telemetry=false
      - -master.volumeSizeLimitMB=256
      - -volume.max=0  # as many volumes as the disk has room for
    environment: *keys
    volumes: ["s3:/data"]
    healthcheck:  # creates the bucket
      test: >-
        wget -q -O /dev/null http://127.0.0.1:8333/healthz &&
        { wget -q -O /dev/null http://127.0.0.1:8888/buckets/p2pnet/ ||
        { echo 's3.bucket.create -name p2pnet' | weed shell -master=127.0.0.1:9333; false; }; }
      interval: 2s
      timeout: 20s
      retries: 60

  first:
    <<: *node
    command: ["join", "--state", "s3://p2pnet/swarm"]
    volumes: ["first:/data"]
    depends_on:
      s3: {condition: service_healthy}
    healthcheck:  # writes down the swarm's link for the others, who must never find it empty
      test: p2pnet invite | grep p2pnet:// > /data/swarm.new && mv /data/swarm.new /data/swarm.txt
      interval: 5s
      timeout: 20s
      retries: 12

  others:
    <<: *node
    command: ["join", "--state", "s3://p2pnet/swarm", "--bootstrap", "/first/swarm.txt"]
    volumes: ["first:/first:ro"]
    depends_on:
      first: {condition: service_healthy}
    deploy:
      replicas: 4

volumes:
  s3:
  first:
