# An operator that answers each Greeting in its status.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: greetings.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {plural: greetings, kind: Greeting}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: operator}
data:
  handlers.py: |
    import kopf

    @kopf.on.create("greetings")
    def greet(logger, **_):
        logger.info("greeted")
        return "hello"
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: operator}
spec:
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      containers:
        - name: operator
          image: docker.io/library/kopf:latest
          imagePullPolicy: Never
          command: [/usr/bin/python3, -m, kopf, run, --standalone, --all-namespaces, /operator/handlers.py]
          env: [{name: USER, value: operator}]
          volumeMounts: [{name: operator, mountPath: /operator}]
      volumes: [{name: operator, configMap: {name: operator}}]
