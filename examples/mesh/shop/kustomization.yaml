# The shop without the mesh; ../README.md switches it on.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources: [namespace.yaml, frontend.yaml, catalog.yaml, orders.yaml, mail.yaml, clients.yaml]
configMapGenerator:
  - name: programs
    files: [server.py, call=call.py]
generatorOptions: {disableNameSuffixHash: true}
