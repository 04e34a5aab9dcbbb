# Repeats a 503 at another endpoint, gives up after a second, and refuses a client's third open request.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: catalog, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: catalog}]
  retry: {attempts: 2, codes: [503], budgetPercent: 50}
  timeout: 1s
  connectionPool: {maxRequests: 2}
