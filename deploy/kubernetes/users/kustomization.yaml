apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources: [users.yaml, network.yaml]
components: [../hardening]
# Point this at your build of deploy/container/Containerfile. Changing the tag upgrades only this component.
images:
  - name: kvstore
    newName: registry.example/kvstore
    newTag: "4.0.0"
