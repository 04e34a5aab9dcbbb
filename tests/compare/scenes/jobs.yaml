# Jobs.

job-success:
  - create jobs/plain: {spec: {completions: 3, parallelism: 2}}
  - create jobs/indexed: {spec: {completions: 3, parallelism: 3, completionMode: Indexed}}
  - see complete: {pods: 6, jobs/plain: &complete {status.conditions.Complete.status: "True"}, jobs/indexed: *complete}
  - merge jobs/plain: {spec: {ttlSecondsAfterFinished: 0}}
  - see expired: {pods: 3, jobs: 1}

job-failure:
  - create jobs/limit: {spec: {backoffLimit: 0, template: {spec: {containers: [{name: c, image: "app:exit-1"}]}}}}
  - create jobs/policy:
      spec:
        podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [42]}}]}
        template: {spec: {containers: [{name: c, image: "app:exit-42"}]}}
  - create jobs/indexes:
      spec: {completions: 2, parallelism: 2, completionMode: Indexed, backoffLimitPerIndex: 0, template: {spec: {containers: [{name: c, image: "app:exit-1"}]}}}
  - see failed: {pods: 4, jobs/limit: &failed {status.conditions.Failed.status: "True"}, jobs/policy: *failed, jobs/indexes: *failed}

job-suspension:
  - create jobs/long: {spec: {suspend: true, parallelism: 2, template: {spec: {containers: [{name: c, image: "app:1"}]}}}}
  - see suspended: {pods: 0, jobs/long: {status.conditions.Suspended.status: "True"}}
  - merge jobs/long: {spec: {suspend: false}}
  - see resumed: {jobs/long: {status.ready: 2}}
  - merge jobs/long: {spec: {parallelism: 1}}
  - see narrowed: {pods: 1, jobs/long: {status.ready: 1}}
  - merge jobs/long: {spec: {activeDeadlineSeconds: 1}}
  - see past its deadline: {pods: 0, jobs/long: *failed}

job-leader:
  - create jobs/team:
      spec:
        completions: 2
        parallelism: 2
        completionMode: Indexed
        successPolicy: {rules: [{succeededIndexes: "0"}]}
        template: {spec: {containers: [{name: c, image: "app:1"}]}}
  - see running: {jobs/team: {status.ready: 2}}
  - get pods?labelSelector=batch.kubernetes.io/job-completion-index=0:
    save: {leader: items.0.metadata.name}
  - merge pods/$leader: {metadata: {annotations: {act: exit-0}}}
  - see complete: {pods: 1, jobs/team: *complete}
