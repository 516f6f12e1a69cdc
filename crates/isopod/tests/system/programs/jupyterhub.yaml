apiVersion: v1
kind: ServiceAccount
metadata: {name: jupyterhub}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: jupyterhub}
rules:
  - {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [get, list, watch, create, delete]}
  - {apiGroups: [""], resources: [events], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: jupyterhub}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: jupyterhub}
subjects: [{kind: ServiceAccount, name: jupyterhub}]
---
apiVersion: v1
kind: Secret
metadata: {name: proxy}
stringData: {CONFIGPROXY_AUTH_TOKEN: the-proxys-token}
---
apiVersion: v1
kind: Service
metadata: {name: proxy}
spec:
  selector: {app: proxy}
  ports: [{name: http, port: 8000}, {name: api, port: 8001}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: proxy}
spec:
  selector: {matchLabels: {app: proxy}}
  template:
    metadata: {labels: {app: proxy}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
        - name: proxy
          image: registry.test/jupyterhub:stable
          command: [configurable-http-proxy, --ip=0.0.0.0, --api-ip=0.0.0.0, "--default-target=http://hub:8081"]
          envFrom: [{secretRef: {name: proxy}}]
          ports: [{containerPort: 8000}, {containerPort: 8001}]
          readinessProbe: {httpGet: {path: /_chp_healthz, port: 8000}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: hub}
spec:
  selector: {app: hub}
  ports: [{name: http, port: 8081}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: database}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: jupyterhub}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: hub}}
  template:
    metadata: {labels: {app: hub}}
    spec:
      serviceAccountName: jupyterhub
      containers:
        - name: hub
          image: registry.test/jupyterhub:stable
          command: [jupyterhub, --config=/config/jupyterhub_config.py]
          workingDir: /data
          envFrom: [{secretRef: {name: proxy}}]
          ports: [{containerPort: 8081}]
          readinessProbe: {httpGet: {path: /hub/health, port: 8081}, periodSeconds: 2, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: database}}
        # The test makes it of jupyterhub_config.py.
        - {name: config, configMap: {name: jupyterhub}}
