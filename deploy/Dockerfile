# The Dockerfile of `raftoral init`, with app.py as the application, for compose.yaml, kubernetes.yaml and the chart.
# Build it in the root of the repository: docker build -f deploy/Dockerfile -t orders:1 .
FROM python:3.14-slim AS build

# gcc builds dependencies that have no wheel, and git fetches those that have a git URL. The final image has neither.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc git libc6-dev
COPY . /src
RUN pip install --no-cache-dir --prefix /installed /src

FROM python:3.14-slim

RUN apt-get update \
    && apt-get install --yes --no-install-recommends tini \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /installed /usr/local
COPY . /src
RUN useradd --uid 10001 raftoral \
    && install --directory --owner raftoral /data

# The user is given as a number, so that Kubernetes can verify runAsNonRoot.
USER 10001
VOLUME /data
# With RAFTORAL_NODE, `raftoral` commands in the container need no token.
ENV RAFTORAL_DATA=/data/node \
    RAFTORAL_NODE=/data/node
# An image cannot set its stop timeout. Run it with `--stop-timeout 60`, so that the node has time to store its results.
# tini forwards signals to the node, and reaps the orphans of programs that activities start.
ENTRYPOINT ["tini", "--"]

# RAFTORAL_APP tells `raftoral worker` where your code is.
ENV RAFTORAL_APP=app.py:registry
WORKDIR /src/deploy
# Keep CMD a list, so that signals reach the node and not a shell.
CMD ["raftoral", "start"]
