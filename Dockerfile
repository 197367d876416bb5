# A node in a container:
#
#     docker build -t p2pnet .
#     docker run -d --stop-timeout 45 -v p2pnet:/data -p 4001:4001 -p 4002:4002 p2pnet join \
#         --listen /ip4/0.0.0.0/tcp/4001 --grpc-port 4002 --announce /ip4/PUBLIC_IP/tcp/4001
#
# It starts a private swarm, whose link `docker exec CONTAINER p2pnet invite` prints. To enter
# another swarm or a community, put its link after `join`.
#
# A stopping node moves its VNodes to other peers, which may take longer than Docker's default 10 s.
FROM python:3.13-slim AS build
RUN python -m venv /opt/p2pnet && /opt/p2pnet/bin/pip install uv
COPY . /src
WORKDIR /src
RUN /opt/p2pnet/bin/uv pip install --python /opt/p2pnet/bin/python --torch-backend=cpu -c constraints.txt .

FROM python:3.13-slim
RUN useradd --create-home p2pnet && install -d -o p2pnet -m 700 /data
COPY --from=build /opt/p2pnet /opt/p2pnet
# A container is a dedicated machine; its cgroup limits determine what the node contributes.
ENV PATH=/opt/p2pnet/bin:$PATH P2PNET_DATA_DIR=/data P2PNET_DEDICATED=1
USER p2pnet
VOLUME /data
EXPOSE 4001 4002
ENTRYPOINT ["p2pnet"]
CMD ["join", "--listen", "/ip4/0.0.0.0/tcp/4001", "--grpc-port", "4002"]
