# The four kinds of patch, and field managers.

json-patch:
  - create podtemplates/t: {template: {spec: {containers: [{name: a, image: a, args: [x, z]}, {name: b, image: b}]}}}
  - json podtemplates/t?dryRun=All: [$each]
    each:
      - {op: replace, path: /template/spec/containers/1/args, value: [x]}
      - {op: replace, path: /template/spec/containers/0/resources/limits, value: {cpu: 1}}
      - {op: replace, path: /template/spec/containers/0/resources/limits/cpu, value: 1}
      - {op: replace, path: /template/spec/serviceAccountName, value: s}
      - {op: replace, path: /template/spec/securityContext/runAsUser, value: 0}
      - {op: replace, path: /metadata/labels, value: {a: b}}
      - {op: replace, path: /metadata/labels/a, value: b}
      - {op: replace, path: /template/spec/nodeSelector, value: null}
      - {op: replace, path: /template/spec/nodeSelector}
      - {op: add, path: /template/spec/nodeSelector}
      - {op: add, path: /template/spec/nodeSelector/a.example~1b, value: c}
      - {op: add, path: template/spec/hostname, value: h}
      - {op: add, path: /template/spec/unknown, value: 1}
      - {op: add, path: /template/spec/hostname, value: 1}
      - {op: add, path: /template/spec/volumes/-, value: {name: v}}
      - {op: add, path: /template/spec/hostname, value: h, comment: extra}
      - {op: remove, path: /template/spec/hostname}
      - {op: remove, path: ""}
      - {op: test, path: /template/spec/hostname, value: null}
      - {op: test, path: /template/spec/hostname}
      - {op: test, path: /template/nothing/hostname, value: null}
      - {op: test, path: /template/spec/hostname, value: ""}
      - {op: test, path: /template/spec/terminationGracePeriodSeconds, value: 30}
      - {op: test, path: /template/spec/containers/0/args, value: [z, x]}
      - {op: copy, from: /template/metadata/labels, path: /metadata/labels}
      - {op: copy, from: /template/metadata/annotations, path: /metadata/labels}
      - {op: move, from: /template/spec/containers/0, path: /template/spec/containers/-}
      - {op: move, from: /template/spec/hostname, path: /template/spec/subdomain}
      - {op: move, from: /template, path: /template/spec}
      - {op: replace, path: /metadata/name, value: other}
      - {op: replace, path: /metadata/resourceVersion, value: "1"}
      - {op: replace, path: /kind, value: Pod}
      - {op: Add, path: /template/spec/hostname, value: h}
      - {path: /template}
  - json podtemplates/t?dryRun=All: [{op: add, path: /template/spec/containers/0/args/$each, value: new}]
    each: &indexes ["0", "2", "3", "-", "-1", "-2", "-3", "-4", "01", "+1", x, ""]
  - json podtemplates/t?dryRun=All: [{op: replace, path: /template/spec/containers/0/args/$each, value: new}]
    each: *indexes
  - json podtemplates/t?dryRun=All: [{op: remove, path: /template/spec/containers/0/args/$each}]
    each: *indexes
  - json podtemplates/t?dryRun=All: [{op: replace, path: /template/spec/containers/$each/image, value: new}]
    each: *indexes
  - json podtemplates/t?dryRun=All: $each
    each: ["[]", "{}", "null", "", "[null]", "- {op: remove, path: /template/metadata}"]
  - create services/web
  - json services/web: [{op: replace, path: /spec/type, value: NodePort}, {op: replace, path: /spec/ports/0/nodePort, value: 30080}]
  - json services/web: [{op: test, path: /spec/ports/0/nodePort, value: 30080}, {op: replace, path: /spec/type, value: ClusterIP}]

merge-patch:
  - create configmaps/m: {metadata: {labels: {a: b}}, data: {a: "1", b: "2"}}
  - merge configmaps/m?dryRun=All: $each
    each: &merges
      - {data: {a: null, c: "3", d: null}}
      - {data: null}
      - {data: {}}
      - {data: []}
      - {data: {a: 1}}
      - {binaryData: {x: null}}
      - {metadata: null}
      - {metadata: {annotations: {a: null}}}
      - {metadata: {namespace: other}}
      - {metadata: {uid: other}}
      - {metadata: {resourceVersion: "1"}}
      - {metadata: {resourceVersion: null, generation: 5, creationTimestamp: null}}
      - {metadata: {deletionTimestamp: "2020-01-01T00:00:00Z"}}
      - {kind: null}
      - {apiVersion: v2}
      - {unknown: 1}
      - "[]"
      - "null"
      - ""
      - '{"data": {"a": "x", "a": "z"}}'
  - strategic configmaps/m?dryRun=All: $each
    each: *merges
  - merge configmaps/missing: {}
  - merge configmaps/m: {}
    type: $each
    each: [application/json, text/plain, "application/merge-patch+json; charset=utf-8"]

strategic-patch:
  - create podtemplates/t:
      metadata: {finalizers: [a.example/a, a.example/b]}
      template:
        spec:
          volumes: [{name: v, emptyDir: {}}]
          containers:
            - {name: a, image: a, env: [{name: A, value: a}, {name: B, value: b}], ports: [{containerPort: 53}, {containerPort: 53, protocol: UDP}]}
            - {name: b, image: b}
  - strategic podtemplates/t?dryRun=All: {template: {spec: $each}}
    each:
      - {containers: [{name: c, image: c}]}
      - {containers: [{name: b, image: c}, {name: a}]}
      - {containers: [{image: c}]}
      - {containers: []}
      - {containers: [{name: a, $patch: delete}]}
      - {containers: [{name: missing, $patch: delete}]}
      - {containers: [{name: c, image: c}, {$patch: replace}]}
      - {containers: [{name: a, $patch: other}]}
      - {containers: [{name: a, env: [{name: A, value: null, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]}]}
      - {containers: [{name: a, env: [{name: C, value: "1"}, {name: C, value: "2"}]}]}
      - {containers: [{name: b, env: [{name: C, $patch: delete}]}]}
      - {containers: [{name: a, ports: [{containerPort: 53, name: dns}]}]}
      - {containers: [{name: a, ports: [{containerPort: 53, $patch: delete}]}]}
      - {$setElementOrder/containers: [{name: b}, {name: a}]}
      - {$setElementOrder/containers: [{name: b}], containers: [{name: c, image: c}]}
      - {volumes: [{name: v, configMap: {name: m}}]}
      - {volumes: [{name: v, configMap: {name: m}, $retainKeys: [name, configMap]}]}
      - {volumes: [{name: v, configMap: {name: m}, $retainKeys: [name]}]}
      - {nodeSelector: {$patch: replace, a: b}}
      - {nodeSelector: {$patch: delete}}
      - {tolerations: [{operator: Exists}]}
  - strategic podtemplates/t?dryRun=All: {metadata: $each}
    each:
      - {finalizers: [a.example/c, a.example/a]}
      - {$deleteFromPrimitiveList/finalizers: [a.example/a]}
      - {$setElementOrder/finalizers: [a.example/b, a.example/a]}

apply-managers:
  - apply configmaps/m: {data: {a: "1"}}
  - apply configmaps/m?fieldManager=one: {data: {a: "1", b: "2"}}
  - apply configmaps/m?fieldManager=two: {data: {a: "1", c: "3"}}
  - apply configmaps/m?fieldManager=two: {data: {b: other}}
  - apply configmaps/m?fieldManager=two&force=true: {data: {b: other}}
  - merge configmaps/m?fieldManager=editor: {data: {a: edited, d: "4"}}
  - apply configmaps/m?fieldManager=one: {data: {a: "1"}}
  - apply configmaps/m?fieldManager=two&dryRun=All: $each
    each:
      - {}
      - {data: null}
      - {data: {}}
      - {data: {b: null}}
      - {data: {b: 1}}
      - {unknown: 1}
      - {kind: null}
      - {metadata: {name: null}}
      - {metadata: {name: other}}
      - {metadata: {uid: other}}
      - {metadata: {resourceVersion: "1"}}
      - {metadata: {creationTimestamp: null, labels: {}}}
      - {metadata: {managedFields: [{manager: x}]}}
  - apply configmaps/new?fieldManager=one: {metadata: {uid: other}}
  - merge configmaps/m?force=true: {}
  - merge configmaps/m?dryRun=All: {metadata: {managedFields: $each}}
    each: [[], [{}], null, [{manager: x}]]
  - merge configmaps/m: {metadata: {managedFields: [{}]}}
  - apply configmaps/m?fieldManager=one: {data: {e: "5"}}
  - create configmaps/old:
      metadata: {annotations: {kubectl.kubernetes.io/last-applied-configuration: '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"old"},"data":{"a":"1"}}'}}
      data: {a: "1"}
  - apply configmaps/old?fieldManager=$each: {data: {a: "2"}}
    each: [other, kubectl]

apply-lists:
  - apply podtemplates/t?fieldManager=one: {template: {spec: {nodeSelector: {a: b}, containers: [{name: a, image: a, args: [x], ports: [{containerPort: 80}]}]}}}
  - apply podtemplates/t?fieldManager=two: {template: {spec: $each}}
    each:
      - {containers: [{name: b, image: b}]}
      - {containers: [{name: b, image: b}, {name: a, ports: [{containerPort: 80, protocol: UDP}]}]}
      - {containers: [{name: a, args: [x, z]}]}
      - {containers: [{name: a, env: [{name: A}, {name: A}]}]}
      - {containers: [{image: b}]}
      - {containers: [{name: a, resources: {limits: {cpu: 0.5}}}]}
      - {nodeSelector: {c: d}}
      - {}
  - apply services/s?fieldManager=one: {spec: $each}
    each: [{ports: [{port: 80}]}, {type: NodePort, ports: [{port: 80}]}, {ports: [{port: 81}]}, {type: ExternalName, externalName: a.example}]
  - apply services/s/status?fieldManager=two: {status: {conditions: [{type: A, status: "True", reason: R, message: m, lastTransitionTime: "2020-01-01T00:00:00Z"}]}}
  - apply namespaces/$ns-new?fieldManager=one&dryRun=All: {spec: {}}
  - apply secrets/s?fieldManager=one: {stringData: $each}
    each: [{a: b}, {c: d}]
