# No pod reaches this one. `kubectl port-forward` does.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: console
spec:
  podSelector:
    matchLabels: {app: console}
  policyTypes: [Ingress]
  ingress: []
