# Three nodes on one machine, for development. There is no TLS, so only the status page is published, on loopback.
# See docs/how-to/deploy.md.
name: aegis

x-node: &node
  image: aegis-replication:local
  pull_policy: never
  restart: unless-stopped
  init: true
  read_only: true
  # For backups that pass through a pipe.
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Time to transfer leadership.
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
  healthcheck:
    # The image has no curl.
    test:
      - CMD
      - python3
      - -c
      - import urllib.request as r; r.build_opener(r.ProxyHandler({})).open("http://localhost:7482/readyz")
    interval: 5s
    timeout: 5s
    start_period: 60s

x-environment: &environment
  AEGIS_NODE__LISTEN: 0.0.0.0:7480
  AEGIS_NODE__PEER_LISTEN: 0.0.0.0:7481
  AEGIS_NODE__HTTP: 0.0.0.0:7482
  AEGIS_NODE__INSECURE: "true"
  # For commands that run in the container, such as: docker compose exec n1 aegis status
  AEGIS_ENDPOINTS: &endpoints n1:7480,n2:7480,n3:7480

x-initial-voter: &initial-voter
  <<: *environment
  AEGIS_CLUSTER__PEERS: n1=n1:7481,n2=n2:7481,n3=n3:7481

services:
  n1:
    <<: *node
    command: [node, start, --name, n1]
    environment: *initial-voter
    volumes: ["n1:/var/lib/aegis"]
    ports: ["127.0.0.1:7482:7482"]
  n2:
    <<: *node
    command: [node, start, --name, n2]
    environment: *initial-voter
    volumes: ["n2:/var/lib/aegis"]
    ports: ["127.0.0.1:7492:7482"]
  n3:
    <<: *node
    command: [node, start, --name, n3]
    environment: *initial-voter
    volumes: ["n3:/var/lib/aegis"]
    ports: ["127.0.0.1:7502:7482"]
  # Joins the running cluster: docker compose up -d n4
  n4:
    <<: *node
    profiles: [extra]
    command: [node, start, --name, n4, --peer-advertise, "n4:7481", --join, *endpoints]
    environment: *environment
    volumes: ["n4:/var/lib/aegis"]

volumes:
  n1:
  n2:
  n3:
  n4:
