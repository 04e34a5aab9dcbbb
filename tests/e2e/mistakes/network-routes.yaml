# A case without a source is a variant of the one before it, or a healthy control.
ingress-to-a-closed-port:
  source: https://www.youngju.dev/transcribe/kubernetes/2026-06-14-ingress-troubleshooting-playbook.en
  container:
    command: [sh, -c, "httpd -p 8080 -h /etc; while sleep 1; do wget -qO- --header Host:closed.test $NODE/hosts >/dev/null 2>&1; done"]
    env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
  then:
  - expose deploy/app --port=80
  - create ingress app --rule=closed.test/*=app:80
  ask: trace ingress/app
  cause: 502 from the gateway
  never: [backend-protocol]
ingress-names-another-port:
  spec: {replicas: 0}
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create ingress app --rule=target.test/*=app:8081
  ask: trace ingress/app
  cause: has no port 8081
  remedy: such as 80
ingress-apart-from-its-service:
  spec: {replicas: 0}
  then:
  - create ingress app --rule=apart.test/*=kubernetes:443
  ask: trace ingress/app
  cause: kubernetes does not exist
  remedy: namespace default is meant
ingress-keeps-the-prefix:
  source: https://www.youngju.dev/transcribe/kubernetes/2026-06-14-ingress-troubleshooting-playbook.en
  container:
    command: [sh, -c, "httpd -p 8080 -h /etc; while sleep 1; do wget -qO- --header Host:prefix.test $NODE/shop/hosts >/dev/null 2>&1; done"]
    env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create ingress app --rule=prefix.test/shop*=app:80
  ask: trace ingress/app
  cause: "responses: 404 ("
  remedy: with /shop in front
ingress-speaks-another-protocol:
  container:
    command: [sh, -c, "httpd -p 8080 -h /etc; while sleep 1; do wget -qO- --header Host:grpc.test $NODE/hosts >/dev/null 2>&1; done"]
    env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create ingress app --rule=grpc.test/*=app:80 --annotation=nginx.ingress.kubernetes.io/backend-protocol=GRPC
  ask: trace ingress/app
  cause: 502 from the gateway
  remedy: speaks GRPC
ingress-path-with-a-star:
  source: https://github.com/nginx/kubernetes-ingress/issues/2295
  spec: {replicas: 0}
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create ingress app --rule=star.test/**=app:80
  ask: trace ingress/app
  cause: /* is not a pattern
  remedy: Use / as a prefix
ingress-without-its-secret:
  source: https://www.youngju.dev/transcribe/kubernetes/2026-06-14-ingress-troubleshooting-playbook.en
  spec: {replicas: 0}
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create ingress app --rule=tls.test/*=app:80,tls=site
  ask: trace ingress/app
  cause: Secret site does not exist
  remedy: Create Secret site
  never: [Reported]
ingress-secret-is-no-certificate:
  spec: {replicas: 0}
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create secret generic site --from-literal=cert=x
  - create ingress app --rule=key.test/*=app:80,tls=site
  ask: trace ingress/app
  cause: has no key tls.crt
  remedy: create secret tls
ingress-class-without-controller:
  source: https://notes.darshanraul.me/Kubernetes/concepts/L04-services-networking/04-ingress
  spec: {replicas: 0}
  then:
  - expose deploy/app --port=80 --target-port=8080
  - create ingress app --rule=class.test/*=app:80 --class=alb
  ask: trace ingress/app
  cause: class alb
  remedy: ingressClassName to skiff
gateway-class-of-a-cloud:
  source: https://oneuptime.com/blog/post/2026-02-17-how-to-debug-gke-gateway-api-routing-misconfigurations-and-traffic-splitting-failures/view
  objects:
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: front}
    spec: {gatewayClassName: gke-l7, listeners: [{name: web, port: 8101, protocol: HTTP}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: app}
    spec: {parentRefs: [{name: front}]}
  ask: trace httproute/app
  cause: class gke-l7
  remedy: gatewayClassName to skiff
listener-without-its-secret:
  objects:
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: front}
    spec: {gatewayClassName: skiff, listeners: [{name: web, port: 8102, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: app}
    spec: {parentRefs: [{name: front}]}
  ask: trace httproute/app
  cause: Listener web does not work
  remedy: create secret tls
route-has-another-host:
  source: https://blog.zlinkcloudtech.com/2025/11/30/httproute%E5%8C%B9%E9%85%8D%E5%A4%B1%E8%B4%A5
  objects:
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: front}
    spec: {gatewayClassName: skiff, listeners: [{name: web, port: 8103, protocol: HTTP, hostname: a.test}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: app}
    spec: {parentRefs: [{name: front}], hostnames: [b.test]}
  ask: trace httproute/app
  cause: NoMatchingListenerHostname
  remedy: a.test
route-names-no-listener:
  objects:
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: front}
    spec: {gatewayClassName: skiff, listeners: [{name: web, port: 8104, protocol: HTTP}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: app}
    spec: {parentRefs: [{name: front, sectionName: http}]}
  ask: trace httproute/app
  cause: NoMatchingParent
  remedy: "those of a listener: web"
route-without-a-grant:
  source: https://deploy-preview-2163--vcluster-docs-site.netlify.app/docs/vcluster/next/troubleshoot/gateway-api-sync
  objects:
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: front}
    spec: {gatewayClassName: skiff, listeners: [{name: web, port: 8105, protocol: HTTP}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: app}
    spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: db, namespace: default, port: 80}]}]}
  ask: trace httproute/app
  cause: RefNotPermitted
  remedy: ReferenceGrant
healthy-ingress-before-its-service:
  container:
    command: [sh, -c, "httpd -p 8080 -h /etc; while sleep 1; do wget -qO- --header Host:late.test $NODE/hosts >/dev/null 2>&1; done"]
    env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
  then:
  - create ingress app --rule=late.test/*=app:80
  - rollout status deploy/app
  - expose deploy/app --port=80 --target-port=8080
  ask: trace ingress/app
  never: [No request, recent enough]
