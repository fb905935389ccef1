# Three nodes on one machine: `docker compose up --build --detach --wait`, then for example
# `docker compose exec n1 raftoral run hello --id h-1 --input '{"name": "you"}' --wait`.
x-node: &node
  build: {context: .., dockerfile: deploy/Dockerfile}
  restart: unless-stopped
  # A node waits for the activities that are not safe to repeat. Keep this above the longest of them.
  stop_grace_period: 60s
  healthcheck:
    test: ["CMD", "python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:7480/readyz')"]
    interval: 5s
    start_period: 30s

x-settings: &settings
  RAFTORAL_LISTEN: 0.0.0.0:7400
  RAFTORAL_JOIN: n1:7400,n2:7400,n3:7400
  RAFTORAL_EXPECT: "3"
  RAFTORAL_INSECURE: "true"  # Nobody else is in the network that Compose makes for these services.

services:
  n1:
    <<: *node
    environment: {<<: *settings, RAFTORAL_ADVERTISE: "n1:7400"}
    volumes: ["n1:/data"]
  n2:
    <<: *node
    environment: {<<: *settings, RAFTORAL_ADVERTISE: "n2:7400"}
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment: {<<: *settings, RAFTORAL_ADVERTISE: "n3:7400"}
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
