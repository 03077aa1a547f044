# Scrapes the three machines in docs/operate/deploy-systemd.md. Install as /etc/prometheus/prometheus.yml, or merge it in.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: kvstore
    scheme: https
    # Every node certificate is also valid for the name "kvstore".
    tls_config:
      server_name: kvstore
      ca_file: certs/ca.pem
      cert_file: certs/prometheus.pem
      key_file: certs/prometheus.key
    static_configs:
      - targets: ["10.0.0.1:7441", "10.0.0.2:7441", "10.0.0.3:7441"]
        labels: {cluster: shop}

  # If the user service has its own cluster, copy the job above under another name, with that cluster's certificates and
  # targets, and `labels: {job: kvstore, cluster: users}`.

  # Scraped through ../nginx/metrics.conf.
  - job_name: shop
    scheme: https
    tls_config:
      server_name: metrics
      ca_file: certs/ca.pem
      cert_file: certs/prometheus.pem
      key_file: certs/prometheus.key
    static_configs:
      - targets: &machines ["10.0.0.1:7442", "10.0.0.2:7442", "10.0.0.3:7442"]
        labels: {service: users, __metrics_path__: /users}
      - targets: *machines
        labels: {service: orders, __metrics_path__: /orders}
      - targets: *machines
        labels: {service: worker, __metrics_path__: /worker}
      - targets: *machines
        labels: {service: pages, __metrics_path__: /pages}
