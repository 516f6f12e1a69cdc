# One team's workloads, for the simulated nodes. A List lets them share parts.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Secret
    metadata: {name: queue}
    stringData: {QUEUE_URL: "amqp://queue"}

  - apiVersion: wiki.test/v1
    kind: Report
    metadata: {name: weekly}
    spec: {readers: [sales, support]}

  - apiVersion: v1
    kind: Service
    metadata: {name: queue}
    spec: {clusterIP: None, selector: {role: queue}, ports: [{port: 5672}]}

  - apiVersion: v1
    kind: Service
    metadata: {name: worker}
    spec: {selector: {role: worker}, ports: [{port: 9090}]}

  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: queue}
    spec: {maxUnavailable: 1, selector: {matchLabels: {role: queue}}}

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: queue}
    spec:
      replicas: 10
      serviceName: queue
      selector: {matchLabels: {role: queue}}
      template:
        metadata: {labels: {role: queue}}
        spec: &pod
          affinity:
            nodeAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                nodeSelectorTerms:
                  - matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [training]}]
          securityContext: {runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: app
              image: registry.test/team:1
              args: [serve, --verbose]
              envFrom: [{secretRef: {name: queue}}]
              resources: {limits: {memory: 32Mi}}
              livenessProbe: {tcpSocket: {port: 9090}}
              volumeMounts: [{name: scratch, mountPath: /tmp}]
          volumes: [{name: scratch, emptyDir: {}}]

  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: collector}
    spec:
      selector: {matchLabels: {role: collector}}
      template:
        metadata: {labels: {role: collector}}
        spec: *pod

  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: worker}
    spec:
      replicas: 60
      selector: {matchLabels: {role: worker}}
      template:
        metadata: {labels: {role: worker}, annotations: {prometheus.io/scrape: "true"}}
        spec: *pod

  - apiVersion: batch/v1
    kind: Job
    metadata: {name: import}
    spec:
      completions: 40
      parallelism: 20
      template:
        spec:
          <<: *pod
          restartPolicy: Never
