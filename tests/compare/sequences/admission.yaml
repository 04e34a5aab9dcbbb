# Admission plug-ins, policies and webhooks.

pod-admission:
  - create priorityclasses/$ns: {value: 7, preemptionPolicy: Never}
  - create runtimeclasses/$ns: {handler: h, overhead: {podFixed: {cpu: 10m}}, scheduling: {nodeSelector: {a: b}, tolerations: [{key: k, operator: Exists}]}}
  - create serviceaccounts/robot: {automountServiceAccountToken: false, imagePullSecrets: [{name: pull}]}
  - try pods/p: {spec: {priorityClassName: $ns, runtimeClassName: $ns, serviceAccountName: robot}}
    until: 201
  - try pods/p: {spec: $each}
    each:
      - {priorityClassName: $ns, priority: 8}
      - {priorityClassName: $ns, preemptionPolicy: PreemptLowerPriority}
      - {priorityClassName: system-node-critical}
      - {runtimeClassName: $ns, nodeSelector: {a: other}}
      - {runtimeClassName: $ns, overhead: {cpu: 20m}}
      - {serviceAccountName: robot, automountServiceAccountToken: true, imagePullSecrets: [{name: own}]}
      - {tolerations: [{operator: Exists}]}
      - {tolerations: [{key: node.kubernetes.io/not-ready, operator: Exists}]}

default-classes:
  - try ingresses/i: $each
    each: [{}, {spec: {ingressClassName: other}}, {metadata: {annotations: {kubernetes.io/ingress.class: other}}}]
  - try persistentvolumeclaims/c: {spec: {storageClassName: $each}}
    each: [null, ""]
  - try persistentvolumeclaims/c: {metadata: {annotations: {volume.beta.kubernetes.io/storage-class: old}}, spec: {storageClassName: null}}

namespace-lifecycle:
  - post /api/v1/namespaces/missing/configmaps: {metadata: {name: m}}
  - delete namespaces/$each?dryRun=All:
    each: [default, kube-system, kube-public]
  - create configmaps/held: {metadata: {finalizers: [a.example/a]}}
  - delete namespaces/$ns
  - try configmaps/new:
    until: 403
  - get namespaces/$ns:
    until: {status.conditions.NamespaceFinalizersRemaining.status: "True"}
    only: [spec, status.phase, status.conditions.NamespaceFinalizersRemaining, status.conditions.NamespaceContentRemaining]

limit-ranges:
  - create limitranges/l:
      spec:
        limits:
          - {type: Container, min: {cpu: 100m}, max: {cpu: 2}, default: {cpu: 1}, defaultRequest: {cpu: 500m}, maxLimitRequestRatio: {cpu: 4}}
          - {type: PersistentVolumeClaim, max: {storage: 500Mi}}
  - try persistentvolumeclaims/c:
    until: 403
  - try pods/p: {spec: {initContainers: [{name: i, image: i}], containers: [{name: c, image: i, resources: $each}]}}
    each: [{}, {limits: {cpu: 3}}, {limits: {cpu: 200m}}, {requests: {cpu: 50m}}, {requests: {cpu: 200m}}, {requests: {cpu: 1500m}}]

quotas:
  - create resourcequotas/q: {spec: {hard: {requests.cpu: 1, count/secrets: 0, services.nodeports: 0, requests.storage: 500Mi}}}
  - get resourcequotas/q:
    until: {status.used: "*"}
    only: [status]
  - try $each/x:
    until: 403
    each: [secrets, pods, persistentvolumeclaims]
  - try pods/p: {spec: {containers: [{name: c, image: i, resources: {requests: {cpu: 1}}}]}}
    until: 201
  - try pods/p: {spec: {containers: [{name: c, image: i, resources: {limits: {cpu: 1001m}}}]}}
  - try services/s: {spec: {type: $each}}
    each: [ClusterIP, NodePort, LoadBalancer]

pod-security:
  - merge namespaces/$ns: {metadata: {labels: $each}}
    each:
      - {pod-security.kubernetes.io/enforce: other}
      - {pod-security.kubernetes.io/enforce-version: "1.30"}
      - {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/warn: restricted}
  - try pods/p: {spec: {hostPID: true}}
    until: 403
  - try deployments/d: {spec: {template: {spec: {hostPID: true}}}}
  - try pods/p: {spec: $each}
    each:
      - {}
      - {volumes: [{name: v, hostPath: {path: /}}]}
      - {securityContext: {sysctls: [{name: net.ipv4.tcp_rmem, value: "1"}]}}
      - {securityContext: {sysctls: [{name: kernel.msgmax, value: "1"}]}}
      - {securityContext: {seccompProfile: {type: Unconfined}}}
      - {containers: [{name: c, image: i, securityContext: {capabilities: {add: [NET_RAW]}}}]}
      - {containers: [{name: c, image: i, livenessProbe: {tcpSocket: {host: a.example, port: 80}}}]}

policies:
  - create secrets/limits: {metadata: {labels: {most: "2"}}}
  - create validatingadmissionpolicies/$ns:
      spec:
        paramKind: {apiVersion: v1, kind: Secret}
        matchConditions: [{name: not-exempt, expression: "object.metadata.name != 'exempt'"}]
        variables: [{name: data, expression: "object.?data.orValue({})"}, {name: count, expression: size(variables.data)}]
        validations:
          - {expression: variables.count <= int(params.metadata.labels.most), messageExpression: "'%d keys'.format([variables.count])", reason: Forbidden}
          - {expression: "!('number' in variables.data) || int(variables.data.number) > 0"}
          - {expression: oldObject == null || oldObject.data == object.data, message: frozen}
          - {expression: "namespaceObject.metadata.name == request.namespace && authorizer.group('').resource('pods').check('get').allowed()"}
  - create validatingadmissionpolicybindings/$ns: {spec: {paramRef: {name: limits, parameterNotFoundAction: Deny}}}
  - try configmaps/m: &three {data: {a: a, b: b, c: c}}
    until: 403
  - try configmaps/exempt: *three
  - try configmaps/m: {data: {number: $each}}
    each: ["1", "0", x]
  - create configmaps/m: {data: {a: a}}
  - merge configmaps/m: {data: {a: b}}
  - merge validatingadmissionpolicybindings/$ns: {spec: {validationActions: [Warn]}}
  - try configmaps/new: *three
    until: 201
  - try validatingadmissionpolicies/other: {spec: {validations: [{expression: $each}]}}
    each: ["1", "object.", params.a == 1, variables.missing, request.unknown == 1, object.unknown == 1, object.data]

# webhook.py takes its answer from the ConfigMap.
webhooks:
  - create mutatingwebhookconfigurations/$ns:
      webhooks:
        - name: a.b.example
          clientConfig: $webhook
          sideEffects: None
          timeoutSeconds: 30
          admissionReviewVersions: [v1]
          namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: $ns}}
          rules: [{apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE]}]
  - try configmaps/m: {data: {response: '{"allowed": false}'}}
    until: 400
  - try configmaps/m: {data: {encoding: $each, patch: '[{"op": "add", "path": "/data/added", "value": "long enough for two lines"}]'}}
    each: [base64, lines, numbers]
  - try configmaps/m: {data: {patch: $each}}
    each:
      - '[{"op": "replace", "path": "/metadata/labels", "value": {"a": "b"}}]'
      - '[{"op": "remove", "path": "/data/missing"}]'
      - '[{"op": "add", "path": "/unknown", "value": 1}]'
      - '[{"op": "add", "path": "/data/a", "value": 1}]'
      - '[{"op": "add", "path": "/metadata/name", "value": "other"}]'
      - '[{"op": "add", "path": "/metadata/namespace", "value": "other"}]'
      - "[]"
      - "null"
      - "{}"
      - ""
  - try configmaps/m: {data: {response: $each}}
    each:
      - '{"uid": "other"}'
      - '{"allowed": null}'
      - '{"allowed": "true"}'
      - '{"allowed": false, "status": {"code": 409, "reason": "Conflict", "message": "no"}}'
      - '{"allowed": false, "status": {"code": 200}}'
      - '{"warnings": ["careful"], "unknown": 1}'
      - '{"warnings": null, "status": null, "patch": null, "patchType": null, "auditAnnotations": null}'
      - '{"status": {"metadata": {}, "code": null, "message": null}}'
      - '{"patch": "W10="}'
      - '{"patchType": "JSONPatch"}'
