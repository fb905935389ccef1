# A node that runs the workflows of app.py, for compose.yaml, kubernetes.yaml and the chart.
# Build it in the root of the repository: docker build -f deploy/Dockerfile -t orders:1 .
FROM python:3.13-slim

RUN apt-get update \
    && apt-get install --yes --no-install-recommends tini \
    && rm -rf /var/lib/apt/lists/*
COPY pyproject.toml README.md LICENSE /src/
COPY raftoral /src/raftoral
COPY repl /src/repl
COPY grammar /src/grammar
COPY workflows /src/workflows
RUN pip install --no-cache-dir /src \
    && useradd --uid 10001 raftoral \
    && install --directory --owner raftoral /data
WORKDIR /app
COPY deploy/app.py /app/

# A number, so that Kubernetes can verify runAsNonRoot.
USER 10001
VOLUME /data
ENV RAFTORAL_APP=app.py:registry \
    RAFTORAL_DATA=/data/node \
    RAFTORAL_NODE=/data/node

# The init forwards signals to the node, and reaps the orphans of programs that activities start.
ENTRYPOINT ["tini", "--"]
# A list, so that signals reach the node and not a shell.
CMD ["raftoral", "start"]
