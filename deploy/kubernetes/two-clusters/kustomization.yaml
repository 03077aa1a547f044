# kubectl apply --kustomize deploy/kubernetes/two-clusters
#
# The user service has a cluster of its own.
# First make the secrets that the manifests name. docs/operate/deploy.md#kubernetes has the commands.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../store, ../backup, ../console, users-store, users-backup, ../users, ../orders, ../pages]
