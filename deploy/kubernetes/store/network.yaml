# Only nodes, the programs that use this cluster, its backup, its console, and Prometheus reach the store.
# ../one-cluster adds the user service.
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
            matchExpressions: [{key: app, operator: In, values: [orders, worker, pages]}]
      ports: [{port: clients}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: metrics}]
    - from:
        - podSelector:
            matchExpressions: [{key: app, operator: In, values: [backup, console]}]
      ports: [{port: clients}]
