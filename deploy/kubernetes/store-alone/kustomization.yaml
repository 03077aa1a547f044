# kubectl apply --kustomize deploy/kubernetes/store-alone
#
# The store with its backup and its console, without the shop. Pods with the label `kvstore-client: "true"` reach it.
# First make the secrets that the manifests name. docs/operate/deploy.md#kubernetes has the commands.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources: [../store, ../backup, ../console]
patches:
  - target: {kind: NetworkPolicy, name: kvstore}
    patch: |
      - op: replace
        path: /spec/ingress/1/from/0/podSelector
        value: {matchLabels: {kvstore-client: "true"}}
