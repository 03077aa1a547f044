# Keep one of the two gateways running during maintenance.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: redis
spec:
  minAvailable: 1
  selector:
    matchLabels: {app: redis}
