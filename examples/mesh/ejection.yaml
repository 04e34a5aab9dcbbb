# Replaces retries.yaml: an endpoint that fails twice in a row gets no requests for 30 seconds.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: catalog, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: catalog}]
  outlierDetection: {consecutiveFailures: 2, ejectFor: 30s}
