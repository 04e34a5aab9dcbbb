# Delays every call of orders, and fails half of them.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: faults, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: orders}]
  fault:
    delay: {duration: 200ms}
    abort: {status: 503, percent: 50}
