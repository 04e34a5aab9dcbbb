# When `kubectl get ingress` shows an address, try on a node:
#   curl -H 'Host: shop.test' localhost                          shop v1
#   curl -H 'Host: shop.test' -H 'X-Canary: always' localhost    shop v2
#   curl -H 'Host: shop.test' localhost/next/index.html          shop v2
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
spec:
  rules:
    - host: shop.test
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: shop-v1, port: {name: http}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop-canary
  annotations:
    nginx.ingress.kubernetes.io/canary: "true"
    nginx.ingress.kubernetes.io/canary-by-header: X-Canary
    # Raise this to send a percentage of the other requests to v2.
    nginx.ingress.kubernetes.io/canary-weight: "0"
spec:
  rules:
    - host: shop.test
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: shop-v2, port: {name: http}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop-next
  annotations:
    nginx.ingress.kubernetes.io/rewrite-target: /$2
spec:
  rules:
    - host: shop.test
      http:
        paths:
          - path: /next(/|$)(.*)
            pathType: ImplementationSpecific
            backend:
              service: {name: shop-v2, port: {number: 80}}
