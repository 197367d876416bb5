"""Storage of VNode states and datasets: content-addressed blobs on peers or in S3."""
