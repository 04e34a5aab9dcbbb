# The variables, files and rights that a container has. It prints them, and the lines are compared.

variables:
  - create configmaps/settings: {data: {A: first, odd-name.1: b, EMPTY: ""}, binaryData: {BYTES: AQI=}}
  - create secrets/settings: {stringData: {A: secret}}
  - create services/my-db: {spec: {ports: [{name: main-port, port: 5432}, {name: b, port: 53, protocol: UDP}]}}
  - create services/headless: {spec: {clusterIP: None}}
  - see created: {pods: 0}
  - create pods/a:
      spec:
        restartPolicy: Never
        containers:
          - sh: tr '\0' '\n' </proc/1/environ; echo "$0"; pwd
            args: [$(A) $$(A) $(NONE) $(MY_DB_SERVICE_PORT) $(]
            workingDir: /new/place
            resources: {requests: {cpu: 10m}, limits: {cpu: 1250m, memory: 70M}}
            envFrom: [{configMapRef: {name: settings}}, {secretRef: {name: settings}, prefix: S_}, {secretRef: {name: absent, optional: true}}]
            env:
              - {name: B, value: $(A) $(C) $(MY_DB_PORT)}
              - {name: A, value: second}
              - {name: C, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
              - {name: D, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['absent']"}}}
              - {name: E, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
              - {name: F, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
              - {name: G, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
              - {name: H, valueFrom: {resourceFieldRef: {resource: requests.ephemeral-storage}}}
              - {name: I, valueFrom: {secretKeyRef: {name: settings, key: absent, optional: true}}}
  - see printed: {pods/a: &succeeded {status.phase: Succeeded}}

files:
  - create configmaps/settings: {data: {a: one, .b: two}}
  - create secrets/settings: {stringData: {a: three}}
  - create pods/root: &files
      metadata: {labels: {tier: ""}}
      spec: &spec
        restartPolicy: Never
        volumes:
          - {name: config, configMap: {name: settings}}
          - {name: secret, secret: {secretName: settings, defaultMode: 0400, items: [{key: a, path: deep/a}, {key: a, path: x, mode: 0755}]}}
          - {name: absent, secret: {secretName: absent, optional: true}}
          - {name: disk, emptyDir: {}}
          - {name: memory, emptyDir: {medium: Memory, sizeLimit: 3Mi}}
          - {name: both, projected: {sources: [{configMap: {name: settings}}, {downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}]}}
        containers:
          - sh: |
              exec 2>&1; id
              find /v /var/run/secrets/*/* /dev/termination-log -exec stat -c '%N %F %a %u:%g' {} + | sed -E 's/\.\.20[0-9_.]+/..TIME/'
              grep -H '' /v/config/a /v/file /v/both/labels
              df -k /v/memory /dev/shm | awk '{print $6, $2}'
              awk '$2 ~ "^/v/" {print $2, substr($4, 1, 2)}' /proc/mounts
            env: [{name: PART, value: made/here}]
            volumeMounts:
              - {name: secret, mountPath: /v/config/tls}
              - {name: config, mountPath: /v/config}
              - {name: config, mountPath: /v/file, subPath: a}
              - {name: absent, mountPath: /v/absent, subPath: a}
              - {name: disk, mountPath: v/disk}
              - {name: disk, mountPath: /v/part, subPathExpr: $(PART), readOnly: true}
              - {name: memory, mountPath: /v/memory}
              - {name: both, mountPath: /v/both}
  - create pods/user: {<<: *files, spec: {<<: *spec, securityContext: {runAsUser: 1000}}}
  - create pods/group: {<<: *files, spec: {<<: *spec, securityContext: {runAsUser: 1000, runAsGroup: 2000, fsGroup: 3000, supplementalGroups: [4000]}}}
  - see printed: {pods/root: *succeeded, pods/user: *succeeded, pods/group: *succeeded}

changing-files:
  - create configmaps/settings: {data: {a: old, b: old}}
  - create pods/a:
      spec:
        restartPolicy: Never
        volumes:
          - {name: v, configMap: {name: settings}}
          - {name: d, downwardAPI: {items: [{path: look, fieldRef: {fieldPath: "metadata.annotations['look']"}}]}}
        containers:
          - sh: until [ -s /d/look ] && [ ! -L /v/b ]; do sleep 1; done; grep '' /v/* /file
            volumeMounts: [{name: d, mountPath: /d}, {name: v, mountPath: /v}, {name: v, mountPath: /file, subPath: a}]
  - see started: {pods/a: {status.phase: Running}}
  - merge configmaps/settings: {data: {a: new, b: null, c: new}}
  - see changed: {configmaps: 2}
  # A kubelet looks only once a minute, or when the pod changes.
  - merge pods/a: {metadata: {annotations: {look: now}}}
  - see printed: {pods/a: *succeeded}

names:
  - create pods/a:
      spec: &named
        restartPolicy: Never
        hostname: host
        subdomain: sub
        hostAliases: [{ip: 192.0.2.1, hostnames: [one, two]}]
        dnsPolicy: None
        dnsConfig: {nameservers: [127.0.0.1], searches: [b.example, a.example], options: [{name: ndots, value: "2"}]}
        containers: [{sh: "hostname; echo HOSTNAME=$HOSTNAME; grep -v '^#' /etc/hosts /etc/resolv.conf"}]
  - create pods/full: {spec: {<<: *named, setHostnameAsFQDN: true}}
  - see printed: {pods/a: *succeeded, pods/full: *succeeded}

rights:
  - create pods/a:
      spec:
        restartPolicy: Never
        securityContext: {sysctls: [{name: net.ipv4.tcp_syncookies, value: "0"}]}
        containers:
          - &rights
            sh: |
              exec 2>&1; id; umask; echo HOME=$HOME
              grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status
              grep -H . /proc/sys/net/ipv4/tcp_syncookies /proc/self/oom_score_adj
              touch /file /etc/hosts /etc/resolv.conf /dev/shm/$RANDOM || true
          - {<<: *rights, name: nobody, securityContext: {runAsUser: 65534, capabilities: {add: [NET_ADMIN]}}}
          - <<: *rights
            name: restricted
            securityContext:
              {capabilities: {drop: [ALL], add: [CHOWN]}, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, seccompProfile: {type: RuntimeDefault}}
  - see printed: {pods/a: *succeeded}
