apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: trafficpolicies.gateway.skiff.dev
  labels:
    gateway.networking.k8s.io/policy: Inherited
spec:
  group: gateway.skiff.dev
  scope: Namespaced
  names: {kind: TrafficPolicy, listKind: TrafficPolicyList, plural: trafficpolicies, singular: trafficpolicy}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Target, type: string, jsonPath: ".spec.targetRefs[0].name"}
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        description: Adds authentication, limits, caching and transformations to Gateways, routes, Ingresses and the mesh.
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [targetRefs]
            x-kubernetes-validations:
            - rule: "self.targetRefs.all(t, t.kind in ['Service', 'Namespace']) || !self.targetRefs.exists(t, t.kind in ['Service', 'Namespace'])"
              message: Services and Namespaces need a policy apart from that of other targets
            - rule: "!(has(self.mutualTLS) || has(self.authorization)) || self.targetRefs.all(t, t.kind in ['Service', 'Namespace'])"
              message: mutualTLS and authorization need a Service or Namespace as their target
            - rule: "!self.targetRefs.exists(t, t.kind == 'Namespace' && has(t.sectionName))"
              message: a Namespace has no sectionName
            properties:
              targetRefs:
                description: The objects in this namespace that the policy applies to.
                type: array
                minItems: 1
                maxItems: 16
                items:
                  type: object
                  required: [kind, name]
                  properties:
                    group: {type: string}
                    kind: {type: string, enum: [Gateway, HTTPRoute, GRPCRoute, Ingress, Service, Namespace]}
                    name: &name {type: string, maxLength: 253, pattern: "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"}
                    sectionName: {type: string, description: The name of one listener or rule or of a Service's port.}
              mutualTLS: {type: string, enum: [Strict, Permissive], description: Strict refuses clients outside the mesh.}
              authorization:
                description: Rules for the clients of pods in the mesh. A rule matches if each of its fields has a matching value.
                type: object
                minProperties: 1
                properties:
                  deny:
                    description: Refuses what matches one of these rules.
                    type: array
                    maxItems: 128
                    items: &rule
                      type: object
                      # A misspelt field makes the policy invalid. Pruning it would widen the rule.
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        serviceAccounts: &values {type: array, minItems: 1, maxItems: 64, items: {type: string, maxLength: 1024}}
                        namespaces: *values
                        addresses: *values
                        ports: {type: array, minItems: 1, maxItems: 64, items: {type: integer, minimum: 1, maximum: 65535}}
                        methods: *values
                        paths: *values
                        hosts: *values
                        headers: &named {type: object, minProperties: 1, maxProperties: 16, additionalProperties: *values}
                        claims: *named
                        except:
                          description: A rule that must not match.
                          type: object
                          minProperties: 1
                          x-kubernetes-preserve-unknown-fields: true
                  allow:
                    description: Refuses all that matches no allow rule of any policy.
                    type: array
                    maxItems: 128
                    items: *rule
              allow:
                description: Addresses and CIDR ranges. Other clients get a 403.
                type: array
                minItems: 1
                items: {type: string}
              deny:
                description: Addresses and CIDR ranges that get a 403.
                type: array
                items: {type: string}
              maxBodyBytes: {type: integer, minimum: 0, description: A larger request body gets a 413.}
              maxConcurrentPerClient: {type: integer, minimum: 1, description: Open requests of one address on one node.}
              rateLimits:
                description: Limits for the whole cluster. Further requests get a 429.
                type: array
                maxItems: 8
                items:
                  type: object
                  required: [requests, per]
                  properties:
                    requests: {type: integer, minimum: 1}
                    per: &duration
                      description: A duration such as 500ms, 30s or 1h30m.
                      type: string
                      pattern: "^([0-9]{1,5}(h|m|s|ms)){1,4}$"
                    burst: {type: integer, minimum: 1, description: Uses a token bucket of this size instead of windows.}
                    key: {type: string, maxLength: 256, description: A template such as $remote_addr. Each value has its own counter.}
              basicAuth:
                description: Requires a password from the htpasswd file in the Secret's key auth.
                type: object
                required: [secretRef]
                properties:
                  secretRef: &secret {type: object, required: [name], properties: {name: *name}}
                  realm: {type: string, maxLength: 256}
              apiKey:
                description: Requires one of the Secret's values. Its key names the user.
                type: object
                required: [secretRef]
                properties:
                  secretRef: *secret
                  header: {type: string, description: X-API-Key by default.}
                  queryParameter: {type: string, description: Also accepts the key in this parameter.}
              jwt:
                description: Requires a bearer token, signed by a key from jwksURL, the Secret or the ConfigMap.
                type: object
                oneOf: [{required: [jwksURL]}, {required: [secretRef]}, {required: [configMapRef]}]
                properties:
                  jwksURL: &url {type: string, maxLength: 2048, pattern: "^https?://"}
                  secretRef: *secret
                  configMapRef: *secret
                  caCertificateRefs: &authorities
                    description: Trusts the ca.crt of these objects for the URL, in place of the system's authorities.
                    type: array
                    maxItems: 8
                    items:
                      type: object
                      required: [name]
                      properties:
                        group: {type: string, enum: [""]}
                        kind: {type: string, enum: [ConfigMap, Secret], default: ConfigMap}
                        name: {type: string}
                  issuer: {type: string}
                  audiences: &strings {type: array, maxItems: 64, items: {type: string}}
                  cookie: {type: string, description: Also accepts the token in this cookie.}
                  require:
                    description: Each claim must have one of its values. Otherwise the answer is 403.
                    type: array
                    maxItems: 32
                    items:
                      type: object
                      required: [claim, values]
                      properties:
                        claim: {type: string}
                        values: *strings
                        methods:
                          description: Applies to these methods only.
                          type: array
                          items: {type: string, enum: [GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS]}
              externalAuth:
                description: Sends a GET for each request. A 2xx response lets the request pass.
                type: object
                required: [url]
                properties:
                  url: *url
                  caCertificateRefs: *authorities
                  signinURL: *url
                  requestHeaders: *strings
                  responseHeaders: *strings
              request:
                description: Templates for the request to the backend. Takes one of body, xml and text.
                type: object
                properties:
                  method: {type: string, enum: [GET, POST, PUT, PATCH, DELETE], description: POST by default for a SOAP envelope.}
                  headers: &headers
                    description: Sets headers. An empty result removes the header.
                    type: object
                    maxProperties: 32
                    additionalProperties: {type: string, maxLength: 1024}
                  body: &body
                    description: JSON whose strings may hold variables.
                    x-kubernetes-preserve-unknown-fields: true
                  xml: &xml {type: string, maxLength: 65536, description: XML whose text and attribute values may hold variables.}
                  text: &text {type: string, description: Text with variables. Values are escaped for the Content-Type in headers.}
                  fromXML: &fromXML
                    description: Reads the original body as XML. Names the elements and @attributes that are not single strings.
                    type: object
                    properties: {lists: *strings, numbers: *strings, booleans: *strings}
              response:
                description: Templates for the response. Takes one of body, xml and text.
                type: object
                properties:
                  headers: *headers
                  body: *body
                  xml: *xml
                  text: *text
                  fromXML: *fromXML
                  fault:
                    description: JSON for a SOAP fault, whose code, message and detail are the fields of $body.
                    x-kubernetes-preserve-unknown-fields: true
              fixedResponse:
                description: Answers in the place of a backend. Takes one of body, xml and text.
                type: object
                properties:
                  status: {type: integer, minimum: 200, maximum: 599, description: 200 by default.}
                  headers: *headers
                  body: *body
                  xml: *xml
                  text: *text
                  fromXML: *fromXML
              compression:
                description: Compresses responses with gzip for clients that accept it.
                type: object
                properties:
                  level: {type: integer, minimum: 0, maximum: 9, description: 1 by default. 0 turns compression off.}
                  minBytes: {type: integer, minimum: 0, description: 256 by default.}
                  types: *strings
              consumer:
                description: A template such as $remote_user that names authenticated clients in the metrics, which need no login.
                type: string
                maxLength: 256
              cache:
                description: Caches responses by their Cache-Control, Expires and Vary headers.
                type: object
                properties:
                  defaultTTL: *duration
              retry:
                description: Repeats requests after errors, time-outs and the listed status codes.
                type: object
                properties:
                  attempts: {type: integer, minimum: 0, maximum: 10, description: 2 by default.}
                  codes: {type: array, items: {type: integer, minimum: 400, maximum: 599}}
                  backoff: *duration
                  budgetPercent: {type: integer, minimum: 1, maximum: 100, description: Limits retries to this share of a backend's requests.}
              loadBalancer:
                description: Chooses the endpoint of each request.
                type: object
                required: [type]
                properties:
                  type: {type: string, enum: [RoundRobin, LeastRequest, Random, ConsistentHash]}
                  key: {type: string, description: A template for ConsistentHash such as $http_x_tenant.}
              outlierDetection:
                description: Sends no requests to an endpoint that keeps failing.
                type: object
                properties:
                  consecutiveFailures: {type: integer, minimum: 1, description: 5 by default.}
                  ejectFor: *duration
                  maxPercent: {type: integer, minimum: 1, maximum: 100, description: The share of endpoints that may be ejected. 50 by default.}
                  onlyGatewayErrors: {type: boolean, description: "Of the 5xx answers, counts only 502, 503 and 504."}
              timeout: *duration
              connectionPool:
                description: Limits the load of each client pod or gateway on a backend. Further requests get a 503.
                type: object
                properties:
                  maxConnections: {type: integer, minimum: 1, description: TCP streams and HTTP/1 connections in use.}
                  maxPending: {type: integer, minimum: 1, description: Requests that wait for a free or new connection.}
                  maxRequests: {type: integer, minimum: 1, description: Requests in progress.}
                  maxRequestsPerConnection: {type: integer, minimum: 1, description: For HTTP/1.}
              fault:
                description: Delays or fails requests on purpose.
                type: object
                properties:
                  delay:
                    type: object
                    required: [duration]
                    properties:
                      duration: *duration
                      percent: &percent {type: number, minimum: 0, maximum: 100, description: 100 by default.}
                  abort:
                    type: object
                    properties:
                      status: {type: integer, minimum: 200, maximum: 599, description: 503 by default.}
                      grpcStatus: {type: integer, minimum: 1, maximum: 16}
                      percent: *percent
              circuitBreaker:
                description: Answers 503 at once while a backend fails or is overloaded.
                type: object
                properties:
                  consecutiveFailures: {type: integer, minimum: 1, description: 5 by default.}
                  openFor: *duration
                  maxConcurrent: {type: integer, minimum: 1}
              grpcWeb: {type: boolean, description: Converts gRPC-Web to gRPC.}
              grpcTranscoding:
                description: Converts REST to gRPC by a protobuf descriptor set.
                type: object
                required: [configMapRef]
                properties:
                  configMapRef: {type: object, required: [name, key], properties: {name: *name, key: {type: string}}}
                  services: *strings
              scaleToZero:
                description: Scales an idle Deployment to zero, and to one replica for the next request.
                type: object
                required: [deployment]
                properties:
                  deployment: *name
                  idleAfter: *duration
              waitForBackend: *duration
          status:
            type: object
            properties:
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status]
                  properties:
                    type: {type: string}
                    status: {type: string}
                    reason: {type: string}
                    message: {type: string}
                    observedGeneration: {type: integer, format: int64}
                    lastTransitionTime: {type: string, format: date-time}
