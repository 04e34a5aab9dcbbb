# The parts that Kubernetes turns on by default. Each plug-in and controller has the file in which Skiff does its work,
# or the reason for its absence. tables.py checks the names against the programs' own lists.

admission:
  CertificateApproval: apiserver/src/admission/plugins/certificates.rs
  CertificateSigning: apiserver/src/admission/plugins/certificates.rs
  CertificateSubjectRestriction: apiserver/src/admission/plugins/certificates.rs
  DefaultIngressClass: apiserver/src/admission/plugins/gateway/ingress_class.rs
  DefaultStorageClass: apiserver/src/admission/plugins/storage.rs
  DefaultTolerationSeconds: apiserver/src/admission/plugins/pod_defaults.rs
  LimitRanger: apiserver/src/admission/plugins/limit_ranger.rs
  MutatingAdmissionPolicy: apiserver/src/admission/cel_policy/mutating.rs
  MutatingAdmissionWebhook: apiserver/src/admission/webhook/mod.rs
  NamespaceLifecycle: apiserver/src/admission/plugins/namespace_lifecycle.rs
  PersistentVolumeClaimResize: apiserver/src/admission/plugins/storage.rs
  PodSecurity: apiserver/src/admission/plugins/pod_security.rs
  PodTopologyLabels: apiserver/src/admission/plugins/pod_topology.rs
  Priority: apiserver/src/admission/plugins/priority.rs
  ResourceQuota: apiserver/src/admission/plugins/resource_quota.rs
  RuntimeClass: apiserver/src/admission/plugins/runtime_class.rs
  ServiceAccount: apiserver/src/admission/plugins/service_account.rs
  StorageObjectInUseProtection: apiserver/src/admission/plugins/storage.rs
  TaintNodesByCondition: apiserver/src/admission/plugins/pod_defaults.rs
  ValidatingAdmissionPolicy: apiserver/src/admission/cel_policy/validating.rs
  ValidatingAdmissionWebhook: apiserver/src/admission/webhook/mod.rs
  ClusterTrustBundleAttest: {absent: "ClusterTrustBundles are off by default upstream, and Skiff does not serve them."}

controllers:
  certificatesigningrequest-approving-controller: apiserver/src/pki/signer/mod.rs
  certificatesigningrequest-cleaner-controller: controllers/src/expiry.rs
  certificatesigningrequest-signing-controller: apiserver/src/pki/signer/mod.rs
  clusterrole-aggregation-controller: apiserver/src/authz/aggregation.rs
  cronjob-controller: controllers/src/workloads/cronjob/mod.rs
  daemonset-controller: controllers/src/workloads/daemonset/mod.rs
  deployment-controller: controllers/src/workloads/deployment/mod.rs
  disruption-controller: controllers/src/workloads/disruption/mod.rs
  endpoints-controller: controllers/src/endpoints/legacy.rs
  endpointslice-controller: controllers/src/endpoints/slices.rs
  endpointslice-mirroring-controller: controllers/src/endpoints/mirror.rs
  ephemeral-volume-controller: controllers/src/volume/ephemeral.rs
  garbage-collector-controller: controllers/src/gc/mod.rs
  horizontal-pod-autoscaler-controller: controllers/src/workloads/autoscaler/mod.rs
  job-controller: controllers/src/workloads/job/mod.rs
  namespace-controller: controllers/src/namespace/mod.rs
  node-ipam-controller: controllers/src/node/ipam.rs
  node-lifecycle-controller: controllers/src/node/lifecycle.rs
  persistentvolume-attach-detach-controller: controllers/src/volume/attach/mod.rs
  persistentvolume-binder-controller: controllers/src/volume/binder.rs
  persistentvolume-expander-controller: controllers/src/volume/external_resize.rs
  persistentvolume-protection-controller: controllers/src/volume/protection.rs
  persistentvolumeclaim-protection-controller: controllers/src/volume/protection.rs
  pod-garbage-collector-controller: controllers/src/podgc.rs
  replicaset-controller: controllers/src/workloads/replicaset/mod.rs
  replicationcontroller-controller: controllers/src/workloads/replicaset/mod.rs
  resourcequota-controller: controllers/src/resource_quota/mod.rs
  root-ca-certificate-publisher-controller: controllers/src/namespace/defaults.rs
  service-lb-controller: controllers/src/additions/load_balancer/mod.rs
  serviceaccount-controller: controllers/src/namespace/defaults.rs
  serviceaccount-token-controller: controllers/src/token_secrets.rs
  statefulset-controller: controllers/src/workloads/statefulset/mod.rs
  taint-eviction-controller: controllers/src/node/eviction.rs
  ttl-after-finished-controller: controllers/src/workloads/job/mod.rs
  validatingadmissionpolicy-status-controller: api/src/expressions/type_check.rs
  cloud-node-lifecycle-controller: {absent: "It needs a cloud provider."}
  device-taint-eviction-controller: {absent: "Its feature gate is off by default."}
  kube-apiserver-serving-clustertrustbundle-publisher-controller: {absent: "Its feature gate is off by default."}
  legacy-serviceaccount-token-cleaner-controller: {absent: "It removes the Secrets that Kubernetes generated before 1.24."}
  node-route-controller: {absent: "It needs a cloud provider."}
  podcertificaterequest-cleaner-controller: {absent: "Its feature gate is off by default."}
  resourceclaim-controller: {absent: "Devices are not allocated by claim."}
  service-cidr-controller: {absent: "ServiceCIDRs are stored only; --service-cidr sets the range."}
  storage-version-migrator-controller: {absent: "Its feature gate is off by default."}
  storageversion-garbage-collector-controller: {absent: "Its feature gate is off by default."}
  ttl-controller: {absent: "Its annotation only tunes kubelets that poll Secrets and ConfigMaps; agents watch them."}
  volumeattributesclass-protection-controller: {absent: "Only drivers read these classes."}

# Feature gates that 1.35 turned on. The comparison turns them on in 1.34.
features:
  - ClearingNominatedNodeNameAfterBinding
  - ContainerRestartRules
  - DeploymentReplicaSetTerminatingReplicas
  - EnvFiles
  - HPAConfigurableTolerance
  - HostnameOverride
  - ImageVolume
  - MaxUnavailableStatefulSet  # Beta in 1.35, but off by default; Skiff obeys the field.
  - MutableCSINodeAllocatableCount
  - PodTopologyLabelsAdmission
