# The fields of the Gateway API that Skiff obeys, or that it may ignore because they admit nobody.
# Any other field may restrict access, so it closes its Gateway, listener, route or rule.
#
# The shapes are written as in `istio.yaml`. The shape `any` accepts every value with all its fields.
GatewayClass:
  controllerName: any
  description: any
  parametersRef: any

Gateway:
  gatewayClassName: any
  defaultScope: any
  infrastructure: {labels: any, annotations: any, parametersRef: any}
  addresses: [{type: any, value: any}]
  allowedListeners:
    namespaces: &namespaces
      from: any
      selector: {matchLabels: any, matchExpressions: [{key: any, operator: any, values: any}]}
  tls:
    backend:
      clientCertificateRef: &reference {group: any, kind: any, namespace: any, name: any}
    frontend:
      default: &frontend
        validation: {caCertificateRefs: [*reference], mode: AllowValidOnly|AllowInsecureFallback}
      perPort: [{port: any, tls: *frontend}]
  listeners: &listeners
  - name: any
    hostname: any
    port: any
    protocol: any
    allowedRoutes: {kinds: [{group: any, kind: any}], namespaces: *namespaces}
    tls:
      mode: Terminate|Passthrough
      certificateRefs: [*reference]
      # Other implementations use options to require client certificates, for example.
      options: {skiff.dev/ingress-ca: any, skiff.dev/ingress-ca-hosts: any}

ListenerSet:
  parentRef: *reference
  listeners: *listeners

HTTPRoute:
  parentRefs: &parents [{group: any, kind: any, namespace: any, name: any, sectionName: any, port: any}]
  useDefaultGateways: any
  hostnames: any
  rules:
  - name: any
    timeouts: any
    retry: any
    sessionPersistence: any
    matches:
    - path: {type: Exact|PathPrefix|RegularExpression, value: any}
      method: any
      headers: &values [{type: Exact|RegularExpression, name: any, value: any}]
      queryParams: *values
    filters: &filters
    - type: any
      extensionRef: any
      requestMirror: any
      requestHeaderModifier: &edits {set: any, add: any, remove: any}
      responseHeaderModifier: *edits
      requestRedirect:
        scheme: any
        hostname: any
        port: any
        statusCode: any
        path: &path {type: ReplaceFullPath|ReplacePrefixMatch, replaceFullPath: any, replacePrefixMatch: any}
      urlRewrite: {hostname: any, path: *path}
      cors:
        {allowOrigins: any, allowMethods: any, allowHeaders: any, allowCredentials: any, exposeHeaders: any, maxAge: any}
      externalAuth:
        protocol: any
        backendRef: {group: any, kind: any, namespace: any, name: any, port: any}
        forwardBody: {maxSize: any}
        grpc: any
        http: {path: any, allowedHeaders: any, allowedResponseHeaders: any}
    backendRefs: &backends
    - {group: any, kind: any, namespace: any, name: any, port: any, weight: any, filters: *filters}

GRPCRoute:
  parentRefs: *parents
  useDefaultGateways: any
  hostnames: any
  rules:
  - name: any
    sessionPersistence: any
    matches: [{method: {type: Exact|RegularExpression, service: any, method: any}, headers: *values}]
    filters: *filters
    backendRefs: *backends

TLSRoute: &stream
  parentRefs: *parents
  useDefaultGateways: any
  hostnames: any
  rules:
  - name: any
    backendRefs: [{group: any, kind: any, namespace: any, name: any, port: any, weight: any}]

TCPRoute: *stream
UDPRoute: *stream

BackendTLSPolicy:
  targetRefs: [{group: any, kind: any, name: any, sectionName: any}]
  options: any
  validation:
    hostname: any
    wellKnownCACertificates: any
    caCertificateRefs: [*reference]
    subjectAltNames: [{type: Hostname|URI, hostname: any, uri: any}]
