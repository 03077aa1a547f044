apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources: [active, standby, budget.yaml, network.yaml]
components: [../hardening]
# Where you have pushed the image of deploy/container/Containerfile. A new tag upgrades only this part.
images:
  - name: kvstore
    newName: registry.example/kvstore
    newTag: "3.0.0"
