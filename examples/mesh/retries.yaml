# Repeats a 503 at another endpoint, gives up after a second, and refuses a client's third open request.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: catalog, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: catalog}]
  # The budget is wide because half of the endpoints fail: retries may at most double the load.
  retry: {attempts: 2, codes: [503], budgetPercent: 100}
  timeout: 1s
  connectionPool: {maxRequests: 2}
