# The frontend asks for a token, and gives each user three requests a minute.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: login, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: frontend}]
  jwt: {configMapRef: {name: login-keys}, issuer: shop.test}
  rateLimits:
    - {requests: 3, per: 1m, key: "${claim.sub}"}
---
# This key verifies jane.jwt, which is public and never expires. Use it for nothing else.
apiVersion: v1
kind: ConfigMap
metadata: {name: login-keys, namespace: shop}
data:
  example.pem: |
    -----BEGIN PUBLIC KEY-----
    MCowBQYDK2VwAyEAyEyinaJ0PfGrMBzJ6mi9EJlSLU6GE5SFOUXcWdjnkfo=
    -----END PUBLIC KEY-----
