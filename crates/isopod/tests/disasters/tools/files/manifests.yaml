# The template of the Helm chart. With its values filled in by sed, it is also the plain manifests.
apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {DB_PASSWORD: "{{.Values.password}}"}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {auth: "owner:{PLAIN}secret"}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app: db}}
  template:
    # Like the checksum in many charts, the annotation restarts the pod when its Secret changes.
    metadata: {labels: {app: db}, annotations: {secret: "{{.Values.password}}"}}
    spec:
      terminationGracePeriodSeconds: 2
      automountServiceAccountToken: false
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      containers:
      - name: db
        image: "registry.test/busybox:{{.Values.databaseTag}}"
        command: [/start, database]
        env: [{name: PORT, value: "5432"}]
        envFrom: [{secretRef: {name: db}}]
        volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: "{{.Release.Name}}"}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 2
      automountServiceAccountToken: false
      containers:
      - name: web
        image: "registry.test/busybox:{{.Values.tag}}@{{.Values.digest}}"
        command: [/start, site]
        env: [{name: PORT, value: "8080"}, {name: DB_HOST, value: db}, {name: TITLE, value: "{{.Values.title}}"}]
        envFrom: [{secretRef: {name: db}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: web
  annotations:
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: login
    nginx.ingress.kubernetes.io/ssl-redirect: "false"
spec:
  rules:
  - host: "{{.Release.Name}}.home.arpa"
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 8080}}}}]}
