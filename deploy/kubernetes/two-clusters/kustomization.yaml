# kubectl apply --kustomize deploy/kubernetes/two-clusters
#
# The user service has a cluster of its own.
# First make the secrets that the manifests name. docs/deploy.md#kubernetes has the commands.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../store, users-store, ../users, ../orders, ../pages]
patches:
  # The pages show the status of both clusters.
  - target: {kind: Deployment, name: pages}
    patch: |
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: users-certs, secret: {secretName: pages-users-certs, defaultMode: 0440}}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: users-certs, mountPath: /users-certs, readOnly: true}
