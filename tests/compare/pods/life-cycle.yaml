# Phases, restarts and conditions. Containers that fail once keep a mark in a volume, so that each scene comes to rest.

endings:
  - create pods/good: {spec: {restartPolicy: OnFailure, containers: [{sh: echo bye >/dev/termination-log}]}}
  - create pods/bad: {spec: {restartPolicy: Never, containers: [{sh: echo why; exit 3, terminationMessagePolicy: FallbackToLogsOnError}]}}
  - create pods/half: {spec: {restartPolicy: Never, containers: [{name: z, sh: exit 1}, &sleeper {sh: sleep 999}]}}
  - create pods/no-program: {spec: {restartPolicy: Never, containers: [{<<: *sleeper, command: [/nothing]}]}}
  - create pods/late: {spec: {containers: [*sleeper]}}
  - see ended: {pods/good: &succeeded {status.phase: Succeeded}, pods/bad: &failed {status.phase: Failed}, pods/no-program: *failed,
      pods/half: {status.containerStatuses.1.state.terminated: "*"}, pods/late: &ready {status.conditions.Ready.status: "True"}}
  - merge pods/late: {spec: {activeDeadlineSeconds: 1}}
  - see deadline: {pods/late: *failed}

restarts:
  - create pods/always:
      spec: &marked
        volumes: [{name: v, emptyDir: {}}]
        containers: [&mounts {sh: mkdir /v/once || sleep 999, volumeMounts: [{name: v, mountPath: /v}]}]
  - create pods/on-failure: {spec: {<<: *marked, restartPolicy: OnFailure, containers: [&fails-once {<<: *mounts, sh: "! mkdir /v/once"}]}}
  - create pods/rule:
      spec:
        <<: *marked
        restartPolicy: Never
        containers: [{<<: *fails-once, restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [1]}}]}]
  - see restarted: {pods/always: &restarted {<<: *ready, status.containerStatuses.0.restartCount: 1}, pods/on-failure: *succeeded, pods/rule: *succeeded}

init-containers:
  - create pods/waits: {spec: {initContainers: [{name: a, sh: "true"}, {name: b, sh: sleep 999}, {name: d, sh: "true"}], containers: [*sleeper]}}
  - create pods/fails: {spec: {restartPolicy: Never, initContainers: [{name: a, sh: exit 2}], containers: [*sleeper]}}
  - create pods/retries: {spec: {<<: *marked, initContainers: [{<<: *fails-once, name: a}]}}
  - create pods/sidecar: {spec: {restartPolicy: Never, initContainers: [{name: a, sh: sleep 999, restartPolicy: Always}], containers: [{sh: "true"}]}}
  - see settled: {pods/waits: {status.initContainerStatuses.1.started: true}, pods/fails: *failed, pods/retries: *ready, pods/sidecar: *succeeded}

obstacles:
  - create pods/no-image: {spec: {containers: [{<<: *sleeper, image: "absent:1"}]}}
  - create pods/no-key: {spec: {containers: [{<<: *sleeper, env: [{name: A, valueFrom: {configMapKeyRef: {name: late, key: a}}}]}]}}
  - create pods/no-volume: {spec: {volumes: [{name: v, configMap: {name: late}}], containers: [{<<: *mounts, sh: sleep 999}]}}
  - create pods/root: {spec: {securityContext: {runAsNonRoot: true}, containers: [*sleeper]}}
  - create pods/unused-volume: {spec: {volumes: [{name: v, secret: {secretName: absent}}], containers: [*sleeper]}}
  - see waiting: {pods/no-image: {status.containerStatuses.0.state.waiting.reason: ErrImageNeverPull}, pods/unused-volume: *ready,
      pods/no-key: &misconfigured {status.containerStatuses.0.state.waiting.reason: CreateContainerConfigError}, pods/root: *misconfigured}
  - create configmaps/late: {data: {a: b}}
  - see started: {pods/no-key: *ready, pods/no-volume: *ready}

probes:
  - create pods/unready: {spec: {containers: [{<<: *sleeper, readinessProbe: {tcpSocket: {port: 80}}}]}}
  - create pods/starting: {spec: {containers: [{<<: *sleeper, startupProbe: {tcpSocket: {port: 80}, failureThreshold: 999}}]}}
  - create pods/http:
      spec: {containers: [{sh: httpd -f -h /etc, ports: [{name: web, containerPort: 80}], readinessProbe: {httpGet: {port: web, path: passwd}, periodSeconds: 2, timeoutSeconds: 9}}]}
  - create pods/variable:
      spec: {containers: [{<<: *sleeper, env: [{name: F, value: /etc}], readinessProbe: {exec: {command: [ls, $(F)]}, timeoutSeconds: 9}}]}
  - create pods/hung:
      spec:
        <<: *marked
        restartPolicy: OnFailure
        containers: [{<<: *mounts, sh: "trap 'exit 0' TERM; mkdir /v/once || httpd; sleep 999 & wait", livenessProbe: {tcpSocket: {port: 80}, periodSeconds: 2}}]
  - see probed: {pods/unready: &running {status.phase: Running}, pods/starting: *running, pods/http: *ready, pods/variable: *ready, pods/hung: *restarted}

hooks:
  - create pods/post-start: {spec: {restartPolicy: Never, containers: [{<<: *sleeper, lifecycle: {postStart: {exec: {command: ["false"]}}}}]}}
  - create pods/pre-stop:
      metadata: {finalizers: [example.com/keep]}
      spec:
        terminationGracePeriodSeconds: 30
        containers: [{sh: "trap 'test -e /hooked; exit $?' TERM; sleep 999 & wait", lifecycle: {preStop: {exec: {command: [touch, /hooked]}}}}]
  - see started: {pods/post-start: *failed, pods/pre-stop: *ready}
  - delete pods/pre-stop
  - see deleted: {pods/pre-stop: {status.containerStatuses.0.state.terminated: "*"}}

updates:
  - create pods/a:
      spec:
        readinessGates: [{conditionType: example.com/open}]
        containers: [{<<: *sleeper, resources: {requests: {cpu: 10m}, limits: {cpu: 500m, memory: 64Mi}}}]
  - see gated: {pods/a: {status.conditions.ContainersReady.status: "True"}}
  - strategic pods/a/status: {status: {conditions: [{type: example.com/open, status: "True"}]}}
  - strategic pods/a/ephemeralcontainers: {spec: {ephemeralContainers: [{name: debug, sh: pidof sleep, targetContainerName: c}]}}
  - see debugged: {pods/a: {<<: *ready, status.ephemeralContainerStatuses.0.state.terminated: "*"}}
  - strategic pods/a/resize: {spec: {containers: [{name: c, resources: {limits: {memory: 96Mi}}}]}}
  - see resized: {pods/a: {status.containerStatuses.0.resources.limits.memory: 96Mi}}
