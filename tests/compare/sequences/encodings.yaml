# The leniencies of upstream's YAML, JSON and base64.

yaml:
  - post configmaps?dryRun=All: "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: m}\ndata:\n  a: $each\n"
    type: application/yaml
    each: &scalars ["yes", "No", "y", "on", "OFF", "tRue", "~", "", "010", "0o10", "08", "0x1F", "0b11", "1_000", "+1", "1e3", "1.0", ".5",
                    "1:30", ".inf", "2020-01-01", "2020-01-01T00:00:00Z", "=", "'yes'", "!!str 5", "!!int '5'", "!!binary YQ==", "!custom x",
                    "9223372036854775808", "*missing"]
  - create customresourcedefinitions
  - post things?dryRun=All: "apiVersion: $ns.example/v1\nkind: Thing\nmetadata: {name: t}\nspec:\n  a: $each\n"
    type: application/yaml
    each: *scalars
  - post configmaps?dryRun=All: &document "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: m, labels: &l {a: b}}\n$each\n"
    type: application/yaml
    each: &structures
      - "data: *l"
      - "data: {<<: *l, c: d}"
      - "data: {<<: *l, a: later}"
      - "data: {a: earlier, <<: *l}"
      - "data: {<<: [*l, {a: second, c: d}]}"
      - "data: {<<: text}"
      - "data: {1: a, yes: b, 1.5: c, 010: d}"
      - "data: {~: a}"
      - "data: {a: x, a: z}"
      - "---\nsecond: document"
      - "data:\n\ta: tab"
  - apply configmaps/m?dryRun=All&fieldManager=m: *document
    each: *structures
  - post podtemplates?dryRun=All: "{metadata: {name: t}, template: {spec: {containers: [{name: c, image: i}], $each}}}"
    type: application/yaml
    each: ["hostNetwork: yes", "securityContext: {<<: {runAsUser: 5}}", "volumes: [{name: v, secret: {secretName: s, defaultMode: 0644}}]", "priority: 1.0"]

json:
  - post configmaps?dryRun=All: '{"metadata": {"name": "m"}, $each}'
    each: &members
      - '"Data": {"a": "b"}'
      - '"data": {"a": null}'
      - '"data": {"a": "x", "a": "z"}'
      - '"data": {"a": "x"}, "data": {"b": "z"}'
      - '"data": {"a": "\ud800"}'
      - '"data": {"a": "\u0000\ud83d\ude00\/"}'
      - '"data": {},'
      - '"data": {}} {'
      - '"immutable": "true"'
      - '"kind": "Secret"'
      - '"kind": "", "apiVersion": ""'
      - '"apiVersion": "apps/v1"'
  - post configmaps?dryRun=All&fieldValidation=Strict: '{"metadata": {"name": "m"}, $each}'
    each: *members
  - post configmaps?dryRun=All: $each
    each: ["", "null", "[]", "metadata: {name: m}", "\uFEFF{\"metadata\": {\"name\": \"m\"}}"]
  - try configmaps/m:
    type: $each
    each: ["", "application/json; charset=utf-8", APPLICATION/JSON, text/plain, application/x-www-form-urlencoded, application/yaml]
  - post leases?dryRun=All: '{"metadata": {"name": "l"}, "spec": {"leaseTransitions": $each}}'
    each: ["1.0", "1e2", "1.5", "-0", "01", '"1"', "2147483648", "null"]
  - try leases/l: {spec: {renewTime: $each}}
    each: ["2020-01-01T00:00:00.000000+02:00", "2020-01-01T00:00:00.123Z", "2020-01-01 00:00:00.000000Z", ""]
  - try events/e: {involvedObject: {namespace: $ns}, firstTimestamp: $each}
    each: ["2020-01-01T00:00:00.9Z", "2020-01-01t00:00:00z", "2020-01-01T00:00:00", "2020-01-01", "2020-02-30T00:00:00Z", "0001-01-01T00:00:00Z", ""]
  - try resourcequotas/q: {spec: {hard: {memory: $each}}}
    each: [1, 0.5, "1.5Gi", "1024Mi", "1000M", "0.0001", "1e3", "1E3", "+1", ".5", "5.", " 1", "1 Gi", "1K", "1gi", "100n", "9Ei", "", Gi, null]

base64:
  - try secrets/s: {data: {a: $each}}
    each: ["YQ==", "YQ", "YQ=", "YR==", "YQ==\n", "Y\r\nQ=\n=", "YQ ==", "YQ==YQ==", "-_-_", "+/+/", "", null, [97, 98], [256], [], 5]
  - create secrets/s
  - merge secrets/s?dryRun=All: {data: {a: $each}}
    each: &lenient ["YR==", "YW\nJj", [97]]
  - apply secrets/s?dryRun=All&fieldManager=m: {data: {a: $each}}
    each: *lenient
