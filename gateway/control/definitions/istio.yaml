# The fields of Istio's kinds that the mesh obeys. `src/mesh/istio/definitions.rs` makes the
# definitions from these shapes, and any other field gets an Event.
#
# A shape is a type, values joined by |, [the shape of items], or fields. "*" is any key.
VirtualService:
  summary: Routes the requests and connections that members of the mesh send to a Service.
  shortName: vs
  versions: [v1, v1beta1, v1alpha3]
  columns: {Gateways: .spec.gateways, Hosts: .spec.hosts}
  spec:
    hosts: [string]
    gateways: [string]
    exportTo: [string]
    http:
    - name: string
      match:
      - name: string
        uri: &text {exact: string, prefix: string, regex: string}
        ignoreUriCase: boolean
        method: *text
        scheme: *text
        authority: *text
        headers: {"*": *text}
        withoutHeaders: {"*": *text}
        queryParams: {"*": *text}
        port: port
        sourceLabels: &strings {"*": string}
        sourceNamespace: string
        gateways: [string]
      route:
      - destination: &destination {host: string, subset: string, port: {number: port}}
        weight: count
        headers: &headers
          request: &edits {set: *strings, add: *strings, remove: [string]}
          response: *edits
      headers: *headers
      rewrite: {uri: string, authority: string}
      redirect: {uri: string, authority: string, scheme: string, port: port, redirectCode: count}
      directResponse: {status: count, body: {string: string}}
      timeout: duration
      retries: {attempts: count, perTryTimeout: duration, retryOn: string, backoff: duration}
      fault:
        delay: {fixedDelay: duration, percentage: &share {value: percent}, percent: percent}
        abort: {httpStatus: count, grpcStatus: string, percentage: *share, percent: percent}
      mirror: *destination
      mirrorPercentage: *share
      mirrorPercent: percent
      mirror_percent: percent
      mirrors: [{destination: *destination, percentage: *share}]
      corsPolicy:
        allowOrigins: [{exact: string}]
        allowOrigin: [string]
        allowMethods: [string]
        allowHeaders: [string]
        exposeHeaders: [string]
        allowCredentials: boolean
        maxAge: duration
    tcp:
    - match: [{port: port, sourceLabels: *strings, sourceNamespace: string, gateways: [string]}]
      route: [{destination: *destination, weight: count}]

DestinationRule:
  summary: Names subsets of a Service's pods, and sets balancing and circuit breaking for its clients.
  shortName: dr
  versions: [v1, v1beta1, v1alpha3]
  columns: {Host: .spec.host}
  spec:
    host: string
    exportTo: [string]
    trafficPolicy: &policy
      loadBalancer: &balancer
        simple: UNSPECIFIED|ROUND_ROBIN|LEAST_REQUEST|LEAST_CONN|RANDOM|PASSTHROUGH
        consistentHash:
          httpHeaderName: string
          httpQueryParameterName: string
          httpCookie: {name: string}
          useSourceIp: boolean
      connectionPool: &pool
        tcp: {maxConnections: count, connectTimeout: duration}
        http: {http1MaxPendingRequests: count, http2MaxRequests: count, maxRequestsPerConnection: count}
      outlierDetection: &outliers
        consecutive5xxErrors: count
        consecutiveGatewayErrors: count
        consecutiveErrors: count
        interval: duration
        baseEjectionTime: duration
        maxEjectionPercent: count
      tls: &tls {mode: DISABLE|SIMPLE|MUTUAL|ISTIO_MUTUAL}
      retryBudget: {percent: percent}
      portLevelSettings:
      - {port: {number: port}, loadBalancer: *balancer, connectionPool: *pool, outlierDetection: *outliers, tls: *tls}
    subsets: [{name: string, labels: *strings, trafficPolicy: *policy}]

PeerAuthentication:
  summary: Decides whether members of the mesh accept connections without mutual TLS.
  shortName: pa
  versions: [v1, v1beta1]
  columns: {Mode: .spec.mtls.mode}
  spec:
    selector: &selector {matchLabels: *strings}
    mtls: &mode {mode: UNSET|DISABLE|PERMISSIVE|STRICT}
    portLevelMtls: {"*": *mode}

AuthorizationPolicy:
  summary: Allows or denies the requests and connections that members of the mesh receive.
  shortName: ap
  versions: [v1, v1beta1]
  columns: {Action: .spec.action}
  spec:
    selector: *selector
    targetRef: &target {group: string, kind: string, name: string, namespace: string}
    targetRefs: [*target]
    action: ALLOW|DENY|AUDIT|CUSTOM
    provider: {name: string}
    rules:
    - from:
      - source:
          principals: [string]
          notPrincipals: [string]
          serviceAccounts: [string]
          notServiceAccounts: [string]
          namespaces: [string]
          notNamespaces: [string]
          ipBlocks: [string]
          notIpBlocks: [string]
          requestPrincipals: [string]
          notRequestPrincipals: [string]
      to:
      - operation:
          hosts: [string]
          notHosts: [string]
          ports: [string]
          notPorts: [string]
          methods: [string]
          notMethods: [string]
          paths: [string]
          notPaths: [string]
      when: [{key: string, values: [string], notValues: [string]}]

RequestAuthentication:
  summary: Verifies the bearer tokens of the requests that members of the mesh receive.
  shortName: ra
  versions: [v1, v1beta1]
  spec:
    selector: *selector
    targetRef: *target
    targetRefs: [*target]
    jwtRules: [{issuer: string, audiences: [string], jwksUri: string, jwks: string, forwardOriginalToken: boolean}]
