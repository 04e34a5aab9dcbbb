# A chart with a custom kind, hooks and a lookup.
#
#   helm install demo examples/helm --wait
#   helm upgrade demo examples/helm --set text=second --wait
#   helm rollback demo --wait
#   helm uninstall demo
apiVersion: v2
name: demo
version: 1.0.0
kubeVersion: ">=1.30.0-0"
