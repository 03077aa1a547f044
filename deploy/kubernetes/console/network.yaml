# Deny all ingress. `kubectl port-forward` still works.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: console
spec:
  podSelector:
    matchLabels: {app: console}
  policyTypes: [Ingress]
  ingress: []
