# Broken manifests. Each is a Deployment that would work, with the fields of `container`,
# `pod` and `spec` replaced; or else an `object`. `expect` has the last step's stage, a
# part of its message and a part of its advice.
wrong-image:
  container: {image: "REGISTRY/missing:1", imagePullPolicy: IfNotPresent}
  expect: [Image, "missing:1", Check the image's name and tag]
absent-image:
  container: {image: "REGISTRY/local:1"}
  expect: [Image, Never, skiffctl image load]
invalid-image:
  container: {image: "<img src=x>"}
  expect: [Image, "<img src=x>", lower case]
no-room:
  container: {resources: {requests: {cpu: "4000"}}}
  expect: [Scheduler, Insufficient cpu, request at most]
no-such-label:
  pod: {nodeSelector: {disk: ssd}}
  expect: [Scheduler, selector, label the node with disk=ssd]
gated:
  pod: {schedulingGates: [{name: example.com/wait}]}
  expect: [Scheduler, scheduling gates, "Remove the scheduling gates: example.com/wait"]
other-scheduler:
  pod: {schedulerName: nobody}
  expect: [Scheduler, nobody, remove spec.schedulerName]
missing-claim:
  pod: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}
  expect: [Scheduler, not found, Create PersistentVolumeClaim data]
missing-config-map:
  pod: {volumes: [{name: settings, configMap: {name: settings}}]}
  container: {volumeMounts: [{name: settings, mountPath: /data}]}
  expect: [Volume, not found, Create ConfigMap settings]
missing-secret:
  container: {envFrom: [{secretRef: {name: login}}]}
  expect: [Container, not found, Create Secret login]
missing-key:
  container: {env: [{name: A, valueFrom: {configMapKeyRef: {name: kube-root-ca.crt, key: colour}}}]}
  expect: [Container, colour, Add the key]
runs-as-root:
  container: {securityContext: {runAsNonRoot: true}}
  expect: [Container, runAsNonRoot, runAsUser]
wrong-command:
  container: {command: [/no/such/program]}
  expect: [Container, /no/such/program, executable file]
crash:
  container: {command: [sh, -c, exit 3]}
  expect: [Container, exited with code 3, skiffctl logs]
ends-at-once:
  container: {command: ["true"]}
  expect: [Container, exited with code 0, foreground]
failing-init:
  pod:
    initContainers: [{name: prepare, image: "skiff-example/busybox:latest", imagePullPolicy: Never, command: ["false"]}]
  expect: [Container, prepare exited with code 1, -c prepare]
out-of-memory:
  container: {command: [sh, -c, "sleep 1; tail /dev/zero"], resources: {limits: {memory: 16Mi}}}
  expect: [Container, out of memory, above 16Mi]
failing-readiness:
  container: {readinessProbe: {httpGet: {port: 81, path: /ready}, periodSeconds: 1}}
  expect: [Probe, Readiness probe failed, respond to GET /ready on port 81]
failing-liveness:
  container: {livenessProbe: {tcpSocket: {port: 82}, periodSeconds: 1, failureThreshold: 1}}
  expect: [Probe, Liveness probe failed, listen on port 82]
readiness-gate:
  pod: {readinessGates: [{conditionType: example.com/fine}]}
  expect: [Probe, example.com/fine, spec.readinessGates]
missing-account:
  pod: {serviceAccountName: robot}
  expect: [Controller, robot, Create ServiceAccount robot]
missing-priority:
  pod: {priorityClassName: urgent}
  expect: [Controller, urgent, Create the PriorityClass]
paused:
  spec: {paused: true}
  expect: [Controller, paused, skiffctl rollout resume]
wrong-selector:
  object: {apiVersion: v1, kind: Service, spec: {selector: {app: wep}, ports: [{port: 80}]}}
  expect: [Endpoint, app=wep matches no pod, has app=web]
wrong-port:
  object: {apiVersion: v1, kind: Service, spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}}
  expect: [Endpoint, port named http, set targetPort]
missing-gateway:
  object:
    apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 80}]}]}
  expect: [Route, Gateway front does not exist, Create Gateway front]
unknown-ingress-class:
  object:
    apiVersion: networking.k8s.io/v1
    kind: Ingress
    spec: {ingressClassName: traefik, defaultBackend: {service: {name: web, port: {number: 80}}}}
  expect: [Route, No controller of class traefik, Set ingressClassName to skiff]
wrong-backend-port:
  object:
    apiVersion: networking.k8s.io/v1
    kind: Ingress
    spec: {ingressClassName: none, defaultBackend: {service: {name: web, port: {number: 8081}}}}
  expect: [Route, has no port 8081, such as 80]
missing-backend:
  object:
    apiVersion: networking.k8s.io/v1
    kind: Ingress
    spec: {ingressClassName: none, defaultBackend: {service: {name: shop, port: {number: 80}}}}
  expect: [Route, shop does not exist, Create Service shop]
