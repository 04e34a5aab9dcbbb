# The members of the namespace accept only mutual TLS.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: strict, namespace: shop}
spec:
  targetRefs: [{kind: Namespace, name: shop}]
  mutualTLS: Strict
