# Valid objects, and changes to them: JSON pointer, new value, the fields that are refused.
- object:
    kind: Deployment
    metadata: &meta {name: a, namespace: default, uid: u}
    spec: &workload
      selector: {matchLabels: {a: b}}
      template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}
  update:
    - [/status, {replicas: 1, availableReplicas: 1}, [status.availableReplicas]]
    - [/status, {updatedReplicas: 1, collisionCount: -1}, [status.updatedReplicas, status.collisionCount]]
- object: {kind: StatefulSet, metadata: *meta, spec: *workload}
  create:
    - [/spec/serviceName, a.b, [spec.serviceName]]
    - [/spec/template/spec/hostname, Not_Used, []]
- object:
    kind: Job
    metadata: *meta
    spec: {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}
  create:
    - [/spec/completionMode, "", [spec.completionMode]]
    - [/spec/template/metadata, {labels: {job-name: other}}, ["spec.template.metadata.labels[job-name]"]]
  update:
    - [/spec/template/spec/nodeSelector, {a: b}, []]
    - [/spec/template/spec/containers/0/resources, {limits: {cpu: "1"}}, [spec.template]]
- object:
    kind: HorizontalPodAutoscaler
    metadata: *meta
    spec: {maxReplicas: 2, scaleTargetRef: {kind: ReplicationController, name: a}}
  create:
    - [/spec/scaleTargetRef/kind, Deployment, [spec.scaleTargetRef.apiVersion]]
    - [/spec/behavior, {scaleUp: {policies: []}}, [spec.behavior.scaleUp.policies]]
- object: {kind: PodDisruptionBudget, metadata: *meta}
  create:
    - [/spec, {minAvailable: 101%}, [spec.minAvailable]]
    - [/metadata/name, Any_Name, []]
  update:
    - - /status
      - conditions: [{type: A, status: "True", reason: a b}]
      - ["status.conditions[0].reason", "status.conditions[0].lastTransitionTime"]
- object:
    kind: Ingress
    metadata: *meta
    spec: {ingressClassName: a, defaultBackend: {resource: {kind: K, name: b}}}
  create:
    - [/metadata/annotations, {kubernetes.io/ingress.class: a}, []]
    - [/metadata/annotations, {kubernetes.io/ingress.class: b}, [annotations]]
    - [/spec/defaultBackend/resource/apiGroup, "", [spec.defaultBackend.resource.apiGroup]]
  update:
    - [/status, {loadBalancer: {ingress: [{ip: other}]}}, ["status.loadBalancer.ingress[0].ip"]]
- object: {kind: EndpointSlice, metadata: *meta, addressType: IPv6, endpoints: [{addresses: ["fd00::1"]}]}
  create:
    - [/endpoints/0/addresses/0, "FD00::1", ["endpoints[0].addresses[0]"]]
    - [/endpoints/0/hints, {forNodes: [{name: a}, {name: a}]}, ["endpoints[0].hints.forNodes[1].name"]]
    - [/ports, [{protocol: ""}], ["ports[0].protocol"]]
- object: {kind: Event, metadata: *meta, type: Normal, eventTime: &time "2020-01-01T00:00:00.000000Z"}
  create:
    - [/deprecatedCount, 1, [count]]
  update:
    - [/note, other, [message]]
    - [/series, {count: 2, lastObservedTime: *time}, []]
    - [/series, {count: 1}, [series.count, series.lastObservedTime]]
- object: {kind: StorageClass, metadata: {name: a}, provisioner: p}
  update:
    - [/allowedTopologies, [{matchLabelExpressions: [{key: a}]}], ["allowedTopologies[0].matchLabelExpressions[0].values"]]
- object: {kind: CSIDriver, metadata: {name: a}}
  update:
    - [/spec/tokenRequests, [{expirationSeconds: 599}], ["spec.tokenRequests[0].expirationSeconds"]]
- object:
    kind: ValidatingWebhookConfiguration
    metadata: {name: a}
    webhooks:
      - name: a.example.com
        sideEffects: None
        admissionReviewVersions: [v1]
        clientConfig: {service: {name: a, namespace: b, path: ""}}
        rules: &rules [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: ["*", pods/*]}]
  create:
    - [/webhooks/0/failurePolicy, "", ["webhooks[0].failurePolicy"]]
    - [/webhooks/0/rules/0/resources/-, pods, ["webhooks[0].rules[0].resources"]]
    - [/webhooks/0/rules/0/resources/-, pods/log, ["webhooks[0].rules[0].resources[2]"]]
    - [/webhooks/0/clientConfig/service/path, /a/B, ["webhooks[0].clientConfig.service.path"]]
    - [/webhooks/0/clientConfig, {url: "https://[fd00::1]/a%20b"}, []]
    - [/webhooks/0/clientConfig, {url: "https://a:port/"}, ["webhooks[0].clientConfig.url"]]
    - [/webhooks/0/objectSelector, {matchLabels: {a: b c}}, ["webhooks[0].objectSelector"]]
- object:
    kind: ValidatingAdmissionPolicy
    metadata: {name: a}
    spec: {matchConstraints: {resourceRules: *rules}, validations: [{expression: "true", message: "a\n"}]}
  create:
    - [/spec/variables, [{name: a-b, expression: "1"}], ["spec.variables[0].name"]]
    - [/spec/variables, [{name: a, expression: "authorizer.path('/').check('get').allowed()"}], []]
    - [/spec/paramKind, {apiVersion: a/b/c, kind: K}, [spec.paramKind.apiVersion]]
- object:
    kind: FlowSchema
    metadata: {name: a}
    spec:
      priorityLevelConfiguration: {name: a}
      rules: [{subjects: [{kind: User, user: {name: u}}], nonResourceRules: [{verbs: [get], nonResourceURLs: [/a/*]}]}]
  create:
    - [/spec/rules/0/nonResourceRules/0/verbs/-, "*", ["spec.rules[0].nonResourceRules[0].verbs"]]
    - [/spec/rules/0/nonResourceRules/0/nonResourceURLs/0, /a*, ["spec.rules[0].nonResourceRules[0].nonResourceURLs[0]"]]
- object:
    kind: ResourceClaim
    metadata: *meta
    spec: {devices: {requests: [{name: a, firstAvailable: [{name: b, deviceClassName: c}]}]}}
  create:
    - [/spec/devices/constraints, [{requests: [a, a/b, b], matchAttribute: d/e}], ["spec.devices.constraints[0].requests[2]"]]
    - [/spec/devices/config, [{opaque: {driver: d, parameters: x}}], ["spec.devices.config[0].opaque.parameters"]]
  update:
    - [/status, {devices: [&device {driver: d, pool: p, device: e}]}, ["status.devices[0]"]]
    - [/status, {devices: [*device], allocation: {devices: {results: [{request: a/b, driver: d, pool: p, device: e}]}}}, []]
- object:
    kind: ResourceSlice
    metadata: {name: a}
    spec: {driver: d, allNodes: true, pool: {name: a/b, resourceSliceCount: 1}}
  create:
    - [/spec/devices, [{name: a, attributes: {v: {version: "1.2"}}}], ["spec.devices[0].attributes[v].version"]]
