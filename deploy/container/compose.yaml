# Three nodes, the shop, a payment provider that moves no money, and a proxy, on one machine:
#
#     docker compose --file deploy/container/compose.yaml up --build --detach
#     curl --insecure https://localhost:8443/v1/products
#
# This is for tests and for a look at how the parts fit together. One machine is not a safe place for three replicas:
# docs/deploy.md tells how to use three. Each container sees only its own folder of the volume `certs`, with its own key.
name: shop

# All processes of the store and the shop.
x-process: &process
  image: kvstore
  # Also after a restart of the machine. A node that refuses to start does so again and again, and changes nothing.
  restart: unless-stopped
  # A second signal would end a process at once, with requests under way.
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 16384

x-node: &node
  <<: *process
  depends_on:
    certs: {condition: service_completed_successfully}
  environment:
    KVSTORE_CLUSTER_TOKEN: shop
    PEERS: n1=n1:7411/n1:7421,n2=n2:7411/n2:7421,n3=n3:7411/n3:7421
  # The container's host name is the name of the node.
  command:
    - sh
    - -c
    - exec kvstore serve --name "$$(hostname)" --data-dir /data/node --certs /certs --peers "$$PEERS" --http-listen 0.0.0.0:7441
  healthcheck:
    test: [CMD, curl, --fail, --silent, --cacert, /certs/ca.pem, "https://localhost:7441/readyz"]
    interval: 10s
    start_period: 30s

x-service: &service
  <<: *process
  depends_on:
    certs: {condition: service_completed_successfully}

services:
  # Makes the certificates at the first start.
  certs:
    <<: *process
    build: {context: ../.., dockerfile: deploy/container/Containerfile}
    restart: "no"
    volumes: ["certs:/certs"]
    command:
      - sh
      - -ec
      - |
        test -e /certs/ca.pem || kvstore certs init --certs /certs
        for node in n1 n2 n3; do
          test -e /certs/$$node.pem || kvstore certs node $$node --address $$node --certs /certs
        done
        for name in admin users orders worker; do
          test -e /certs/$$name.pem || kvstore certs client $$name --certs /certs
        done
        test -e /certs/proxy.pem || kvstore certs server proxy --address localhost --certs /certs
        for name in n1 n2 n3 admin users orders worker proxy; do
          mkdir -p /certs/for/$$name
          cp -p /certs/ca.pem /certs/$$name.pem /certs/$$name.key /certs/for/$$name
        done

  # Gives each program an access key, which its certificate proves. Until the store is ready, this fails and starts again.
  access:
    <<: *process
    restart: on-failure
    depends_on:
      certs: {condition: service_completed_successfully}
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/admin.pem
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/admin}}
    command:
      - sh
      - -c
      - |
        kvstore access add admin --admin --certificate
        exec python -m services access

  n1:
    <<: *node
    hostname: n1
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/n1}}
      - n1:/data
  n2:
    <<: *node
    hostname: n2
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/n2}}
      - n2:/data
  n3:
    <<: *node
    hostname: n3
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/n3}}
      - n3:/data

  users:
    <<: *service
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/users}}
      - shop:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/users.pem
    networks:
      default: {ipv4_address: 172.30.74.3}
    command: python -m services users --host 0.0.0.0 --insecure --trusted-proxy 172.30.74.2 --metrics-port 8005
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8001/readyz?exclude=writes"]
      interval: 10s
  orders:
    <<: *service
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/orders}}
      - shop:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/orders.pem
      SANDBOX_PSP_URL: http://psp:8003
    networks:
      default: {ipv4_address: 172.30.74.4}
    command: python -m services orders --users-url http://users:8001 --host 0.0.0.0 --insecure --trusted-proxy 172.30.74.2 --metrics-port 8006
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8002/readyz?exclude=writes"]
      interval: 10s
  worker:
    <<: *service
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/worker}}
      - shop:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/worker.pem
      SANDBOX_PSP_URL: http://psp:8003
    command: python -m services worker --metrics-port 8004
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8004/readyz"]
      interval: 10s
  psp:
    <<: *service
    volumes: ["shop:/data"]
    command: >
      python -m services sandbox-psp --host 0.0.0.0 --insecure --data-dir /data/sandbox-psp
      --webhook-url http://orders:8002/v1/webhooks/sandbox

  proxy:
    image: nginxinc/nginx-unprivileged:1.28
    # The user of the other containers, because the key of the certificate is theirs.
    user: "10001"
    sysctls:
      net.ipv4.ip_unprivileged_port_start: 0
    restart: unless-stopped
    read_only: true
    tmpfs: ["/tmp:mode=1777"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on:
      users: {condition: service_healthy}
      orders: {condition: service_healthy}
    ports: ["8080:80", "8443:443"]
    networks:
      default: {ipv4_address: 172.30.74.2}
    volumes:
      - {type: volume, source: certs, target: /etc/nginx/certs, read_only: true, volume: {subpath: for/proxy}}
      - ../nginx/shop.conf:/etc/nginx/conf.d/default.conf:ro
      - ./services.conf:/etc/nginx/conf.d/services.conf:ro

networks:
  default:
    ipam:
      config: [{subnet: 172.30.74.0/24}]

volumes:
  certs:
  n1:
  n2:
  n3:
  # The first process that needs a secret of the provider writes it here, and the others read it.
  shop:
