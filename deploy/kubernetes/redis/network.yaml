# Only pods labelled `redis-client: "true"` can reach the gateways.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redis
spec:
  podSelector:
    matchLabels: {app: redis}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {redis-client: "true"}
      ports: [{port: redis}]
