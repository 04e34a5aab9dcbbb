# RBAC, reviews, tokens and signing requests.

rbac:
  - create roles/r:
      rules:
        - {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: [create]}
        - {apiGroups: [""], resources: [secrets], resourceNames: [mine], verbs: [get, list]}
  - create rolebindings/r
  - get secrets/mine:
    as: $ns
    until: 404
  - get $each:
    as: $ns
    each: [secrets, secrets/other, "secrets?fieldSelector=metadata.name=mine", nodes, /metrics, /livez]
  - try roles/new: {rules: [{apiGroups: [""], resources: [secrets], resourceNames: $each, verbs: [get]}]}
    as: $ns
    each: [[mine], [mine, other], []]
  - try rolebindings/new: {roleRef: $each}
    as: $ns
    each: [{name: r}, {name: missing}, {kind: ClusterRole, name: view}]
  - post subjectaccessreviews: {spec: $each}
    only: [spec, status.allowed]
    each:
      - {user: $ns, resourceAttributes: {namespace: $ns, verb: get, resource: secrets, name: mine}}
      - {user: $ns, resourceAttributes: {verb: get, resource: secrets, name: mine}}
      - {groups: ["system:unauthenticated"], nonResourceAttributes: {verb: get, path: /version}}
      - {user: $ns, resourceAttributes: {}, nonResourceAttributes: {}}
      - {user: $ns}
      - {resourceAttributes: {}}
  - post localsubjectaccessreviews: {spec: {user: $ns, resourceAttributes: {namespace: other}}}
  - post selfsubjectreviews: {}
    as: system:serviceaccount:$ns:default
    only: [status]

tokens:
  - create serviceaccounts/robot
  - post serviceaccounts/robot/token: {spec: $each}
    each: [{expirationSeconds: 60}, {boundObjectRef: {apiVersion: v1, kind: Pod, name: missing}}, {boundObjectRef: {apiVersion: v1, kind: Service, name: s}}]
  - post serviceaccounts/robot/token: {spec: {audiences: [vault]}}
    save: {token: status.token}
    only: [spec, status]
  - post tokenreviews: {spec: {token: $token, audiences: $each}}
    only: &identity [status.authenticated, status.user, status.audiences]
    each: [[vault, other], [other], []]
  - post tokenreviews: {spec: {}}
  - create secrets/robot: {type: kubernetes.io/service-account-token, metadata: {annotations: {kubernetes.io/service-account.name: robot}}}
  - get secrets/robot:
    until: {data.token: "*"}
    save: {token: data.token}
    only: [data, metadata.annotations]
  - post tokenreviews: {spec: {token: $token}}
    until: {status.authenticated: true}
    only: *identity
  - delete secrets/robot
  - post tokenreviews: {spec: {token: $token}}
    until: {status.error: "*"}
    only: *identity

signing-requests:
  - create clusterroles/$ns:
      rules: [{apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests, certificatesigningrequests/approval], verbs: ["*"]}]
  - create clusterrolebindings/$ns
  - create certificatesigningrequests/groups: {spec: {request: [-subj, /CN=jane/O=dev/O=ops/OU=unit]}}
    as: $ns
    until: 201
  - create certificatesigningrequests/rsa: {spec: {request: [-subj, /CN=jane, -newkey, "rsa:2048"], usages: [client auth, key encipherment]}}
    as: $ns
  - create certificatesigningrequests/p521: {spec: {request: [-subj, /CN=jane, -newkey, ec, -pkeyopt, "ec_paramgen_curve:P-521"]}}
    as: $ns
  - create certificatesigningrequests/extensions: {spec: {request: [-subj, /CN=jane, -addext, "subjectAltName=DNS:a.example", -addext, nsComment=hello]}}
    as: $ns
  - create certificatesigningrequests/usages: {spec: {usages: [server auth]}}
    as: $ns
  - try certificatesigningrequests/other: {spec: $each}
    as: $ns
    each: [{request: [-subj, "/CN=a/O=system:masters"]}, {request: YQ==}, {usages: []}, {usages: [other]}, {usages: [any, any]}, {signerName: other},
           {signerName: kubernetes.io/legacy-unknown}, {expirationSeconds: 60}, {username: other}]
  - merge certificatesigningrequests/groups/approval: &approved {status: {conditions: [{type: Approved, status: "True"}]}}
    as: $ns
  - get certificatesigningrequests/usages
  - merge certificatesigningrequests/$each/approval: *approved
    each: [groups, rsa, p521, extensions, usages]
  - get certificatesigningrequests/$each:
    until: {status.certificate: "*"}
    only: [status]
    each: [groups, rsa, p521, extensions]
  - get certificatesigningrequests/usages:
    until: {status.conditions.Failed: "*"}
    only: [status]
  - merge certificatesigningrequests/groups/approval: {status: {conditions: [{type: Denied, status: "True"}]}}
