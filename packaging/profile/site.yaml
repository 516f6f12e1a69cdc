# A site on the real node. Its pods run the one image that needs no registry, so the machine's nginx answers for them.
apiVersion: apps/v1
kind: Deployment
metadata: {name: wiki}
spec:
  replicas: 8
  selector: {matchLabels: {app: wiki}}
  template:
    metadata: {labels: {app: wiki}}
    spec:
      containers:
        - name: wiki
          image: isopod.local/pause:1
          livenessProbe:
            httpGet: {host: 192.0.2.254, port: 8080, path: /status.json}
            periodSeconds: 1
            timeoutSeconds: 10
          volumeMounts: [{name: tls, mountPath: /tls}]
      volumes: [{name: tls, secret: {secretName: wiki}}]
---
apiVersion: v1
kind: Service
metadata: {name: wiki}
spec:
  ports: [{port: 80}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: wiki, labels: {kubernetes.io/service-name: wiki}}
addressType: IPv4
endpoints: [{addresses: [192.0.2.254]}]
ports: [{port: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: wiki}
spec:
  tls: [{hosts: [wiki.test], secretName: wiki}]
  rules:
    - host: wiki.test
      http: &paths
        paths:
          - {path: /api, pathType: Prefix, backend: {service: {name: wiki, port: {number: 80}}}}
          - {path: /, pathType: Prefix, backend: {service: {name: wiki, port: {number: 80}}}}
    - host: intranet.test
      http: *paths
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: reports.wiki.test}
spec:
  group: wiki.test
  scope: Namespaced
  names: {plural: reports, kind: Report}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              x-kubernetes-validations: [{rule: size(self.readers) > 0}]
              properties:
                format: {type: string, default: pdf}
                readers: {type: array, items: {type: string}}
