# ConfigMaps, Secrets and volumes.
mistyped-config-map:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/createcontainerconfigerror.md
  objects: &settings [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {colour: red}}]
  container: {envFrom: [{configMapRef: {name: setings}}]}
  cause: not found
  remedy: "For deployment/app: Did you mean settings?"
mistyped-key:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/createcontainerconfigerror.md
  objects: *settings
  container: {env: [{name: A, valueFrom: {configMapKeyRef: {name: settings, key: COLOR}}}]}
  cause: COLOR
  remedy: Did you mean colour?
secret-in-other-namespace:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/secret-not-found.md
  container: {envFrom: [{secretRef: {name: far-away}}]}
  then: [delete secret far-away -n default --ignore-not-found, create secret generic far-away -n default]
  cause: not found
  remedy: the one in namespace default
changed-variable:
  source: https://github.com/developmentseed/eoapi-k8s/issues/72
  objects: *settings
  container: {envFrom: [{configMapRef: {name: settings}}]}
  then: &change [rollout status deploy/app, 'patch configmap settings -p {"data":{"colour":"blue"}}']
  cause: variables keep their old values
  remedy: rollout restart
changed-sub-path:
  source: https://github.com/k3s-io/k3s/issues/5632
  objects: *settings
  container: {volumeMounts: [{name: settings, mountPath: /colour, subPath: colour}]}
  pod: &mounted {volumes: [{name: settings, configMap: {name: settings}}]}
  then: *change
  cause: subPath keep their old values
  remedy: rollout restart
sub-path-is-no-key:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/storage/subpath-not-exist.md
  objects: *settings
  container: {volumeMounts: [{name: settings, mountPath: /color, subPath: color}]}
  pod: *mounted
  cause: is not a key
  remedy: colour
directory-over-file:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/runcontainererror.md
  objects: *settings
  container: {volumeMounts: [{name: settings, mountPath: /etc/nsswitch.conf}]}
  pod: *mounted
  cause: mount
  remedy: subPath
mount-hides-program:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/exit-code-126.md
  objects: *settings
  container: {command: [/bin/httpd], volumeMounts: [{name: settings, mountPath: /bin}]}
  pod: *mounted
  cause: no such file
  remedy: hides what the image has
write-to-config-map:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/storage/volume-mount-permission-denied.md
  objects: *settings
  container: {command: [touch, /data/x], volumeMounts: [{name: settings, mountPath: /data}]}
  pod: *mounted
  cause: volume settings
  remedy: always read-only
read-only-root:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/security/readonly-rootfs-write.md
  container: {command: [touch, /tmp/x], securityContext: {readOnlyRootFilesystem: true}}
  cause: readOnlyRootFilesystem
  remedy: emptyDir
user-without-access:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/storage/volume-mount-permission-denied.md
  container: {command: [touch, /etc/x], securityContext: {runAsUser: 1000}}
  cause: user 1000
  remedy: runAsUser
  never: [fsGroup]
absent-host-path:
  source: https://github.com/vellankikoti/troubleshoot-kubernetes-like-a-pro/blob/HEAD/scenarios/volume-mount-issue/description.md
  container: &data {volumeMounts: [{name: data, mountPath: /data}]}
  pod: {volumes: [{name: data, hostPath: {path: /no/such/nfs/driver, type: Directory}}]}
  cause: /no/such
  remedy: DirectoryOrCreate
class-of-another-cluster:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/persistent-volume-claims/pvc-storageclass-not-found.md
  objects:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec: {storageClassName: gp2, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  ask: trace pvc/data
  cause: gp2
  remedy: storageclasses
claim-deleted-in-use:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/persistent-volume-claims/pvc-deleted-while-in-use.md
  objects:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  container: *data
  pod: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}
  then: [rollout status deploy/app, delete pvc data --wait=false]
  cause: only while pods use it
  remedy: Save its data
