# A node that runs the workflows of app.py, for compose.yaml and kubernetes.yaml.
FROM python:3.13-slim

RUN pip install --no-cache-dir raftoral \
    && useradd --uid 10001 raftoral \
    && install --directory --owner raftoral /data
WORKDIR /app
COPY app.py .

USER raftoral
VOLUME /data
ENV RAFTORAL_APP=app.py:registry \
    RAFTORAL_DATA=/data/node \
    RAFTORAL_NODE=/data/node

# A list, so that signals reach the node and not a shell.
CMD ["raftoral", "start"]
