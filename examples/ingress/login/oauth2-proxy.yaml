# A login in front of the application in staff.yaml. docs/traffic/ingress.md#require-authentication
# shows how to create the Secret `oauth2-proxy` with the settings of your provider.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: oauth2-proxy
spec:
  selector:
    matchLabels: {app: oauth2-proxy}
  template:
    metadata:
      labels: {app: oauth2-proxy}
    spec:
      # The Service's variables would begin with OAUTH2_PROXY_, as the settings do.
      enableServiceLinks: false
      containers:
        - name: oauth2-proxy
          image: quay.io/oauth2-proxy/oauth2-proxy:v7.15.6
          args:
            - --http-address=:4180
            - --provider=oidc
            - --code-challenge-method=S256
            - --redirect-url=https://staff.shop.test/oauth2/callback
            - --whitelist-domain=staff.shop.test
            - --upstream=static://202
            - --reverse-proxy
            - --set-xauthrequest
          envFrom:
            - secretRef: {name: oauth2-proxy}
          readinessProbe:
            httpGet: {path: /ping, port: 4180}
---
apiVersion: v1
kind: Service
metadata:
  name: oauth2-proxy
spec:
  selector: {app: oauth2-proxy}
  ports:
    - port: 4180
---
# The pages of the login itself need no login.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: oauth2-proxy
  annotations:
    nginx.ingress.kubernetes.io/enable-global-auth: "false"
spec:
  tls:
    - hosts: [staff.shop.test]
  rules:
    - host: staff.shop.test
      http:
        paths:
          - path: /oauth2
            pathType: Prefix
            backend:
              service: {name: oauth2-proxy, port: {number: 4180}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: staff
  annotations:
    nginx.ingress.kubernetes.io/auth-url: http://oauth2-proxy.default.svc.cluster.local:4180/oauth2/auth
    nginx.ingress.kubernetes.io/auth-signin: https://$host/oauth2/start?rd=$escaped_request_uri
    nginx.ingress.kubernetes.io/auth-response-headers: X-Auth-Request-User, X-Auth-Request-Email
spec:
  tls:
    - hosts: [staff.shop.test]
  rules:
    - host: staff.shop.test
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: staff, port: {name: http}}
