# kubectl apply --kustomize deploy/kubernetes/one-cluster
#
# Both services use one cluster of the store.
# First make the secrets that the manifests name. docs/operate/deploy.md#kubernetes has the commands.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../store, ../backup, ../console, ../users, ../orders, ../pages]
patches:
  - target: {kind: NetworkPolicy, name: kvstore}
    patch: |
      - {op: add, path: /spec/ingress/1/from/0/podSelector/matchExpressions/0/values/-, value: users}
