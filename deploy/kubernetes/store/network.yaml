# Only the nodes, their clients (including the backup and console) and Prometheus can reach the store.
# Your own pods need the label `kvstore-client: "true"`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvstore
spec:
  podSelector:
    matchLabels: {app: kvstore}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: kvstore}
    - from:
        - podSelector:
            matchExpressions: [{key: app, operator: In, values: [users, orders, worker, pages, backup, console, redis]}]
        - podSelector:
            matchLabels: {kvstore-client: "true"}
      ports: [{port: clients}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: metrics}]
