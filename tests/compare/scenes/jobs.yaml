# Jobs and CronJobs.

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

job-elastic:
  - create jobs/team: {spec: {completions: 3, parallelism: 3, completionMode: Indexed, template: &running {spec: {containers: [{name: c, image: "app:1"}]}}}}
  - see running: {jobs/team: {status.ready: 3}}
  - get pods?labelSelector=batch.kubernetes.io/job-completion-index=2:
    save: {last: items.0.metadata.name}
  - merge pods/$last: {metadata: {annotations: {act: exit-0}}}
  - see one done: {jobs/team: {status.succeeded: 1}}
  - merge jobs/team: {spec: {completions: 1, parallelism: 1}}
  - see shrunk: {pods: 2, jobs/team: {status.ready: 1}}
  - merge jobs/team: {spec: {completions: 0, parallelism: 0}}
  - see complete: {pods: 1, jobs/team: *complete}

job-deleted-pod:
  - create jobs/long: {spec: {template: *running}}
  - see running: {jobs/long: {status.ready: 1}}
  - get pods:
    save: {first: items.0.metadata.name}
  - merge pods/$first: {metadata: {annotations: {act: hang}}}
  - delete pods/$first
  - see replaced: {pods: 2, jobs/long: {status.failed: 1, status.ready: 1}}
  - merge pods/$first/status: {status: {phase: Succeeded}}
  - see not complete: {jobs/long: {status.terminating: 0}}
  - delete jobs/long?propagationPolicy=Orphan
  - see orphaned: {pods: 2, jobs: 0}

# A last run long ago makes the run of this New Year due.
cron-history:
  - create cronjobs/yearly: {spec: {schedule: "@yearly", timeZone: Asia/Tokyo, suspend: true}}
  - create cronjobs/late: {spec: {schedule: "@yearly", startingDeadlineSeconds: 1}}
  - merge cronjobs/$each/status: {status: {lastScheduleTime: &long-ago "2020-06-01T00:00:00Z"}}
    each: [yearly, late]
  - see no run: {jobs: 0, cronjobs: 2}
  - merge cronjobs/yearly: {spec: {suspend: false}}
  - see one run: {jobs: 1, cronjobs/yearly: {status.lastSuccessfulTime: "*"}}
  - merge cronjobs/yearly: {spec: {successfulJobsHistoryLimit: 0}}
  - see cleared: {jobs: 0, pods: 0}

cron-concurrency:
  - create cronjobs/yearly: {spec: {schedule: "@yearly", concurrencyPolicy: Forbid, jobTemplate: {spec: {template: *running}}}}
  - create jobs/earlier: {spec: {suspend: true}}
    save: {uid: metadata.uid}
  - merge cronjobs/yearly/status: {status: {lastScheduleTime: *long-ago, active: [{namespace: $ns, name: earlier, uid: $uid}]}}
  - see forbidden: {jobs: 1, pods: 0, cronjobs: 1}
  - merge cronjobs/yearly: {spec: {concurrencyPolicy: Replace}}
  - see replaced: {jobs: 1, pods: 1}
  - delete jobs?propagationPolicy=Background
  - see not repeated: {jobs: 0, pods: 0, cronjobs/yearly: {status.active: null}}

cron-quota:
  - create resourcequotas/q: {spec: {hard: {count/jobs.batch: 1}}}
  - see counted: {resourcequotas/q: {status.used: "*"}}
  - create cronjobs/yearly: {spec: {schedule: "@yearly"}}
    save: {uid: metadata.uid}
  - create jobs/earlier:
      metadata: {ownerReferences: [{apiVersion: batch/v1, kind: CronJob, name: yearly, uid: $uid, controller: true}]}
      spec: {completions: 0}
  - merge cronjobs/yearly/status: {status: {lastScheduleTime: *long-ago}}
  - see refused: {jobs/earlier: *complete, cronjobs: 1, pods: 0}
  - merge cronjobs/yearly: {spec: {successfulJobsHistoryLimit: 0, jobTemplate: {spec: {template: *running}}}}
  - see started: {jobs: 1, pods: 1}
