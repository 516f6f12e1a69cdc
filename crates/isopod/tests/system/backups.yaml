# Two databases that commit numbered rows without a pause. The nodes' labels decide where they run first.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres, namespace: shop}
spec:
  serviceName: postgres
  selector: {matchLabels: {app: postgres}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: not-for, operator: NotIn, values: [postgres]}]}]
      containers:
        - name: postgres
          image: isopod.local/examples/postgres:1
          volumeMounts: [{name: data, mountPath: /data/db}]
        - name: writer
          image: isopod.local/examples/postgres:1
          command:
            - sh
            - -c
            - |
              sql="psql -q -h 127.0.0.1 -p 27017 -U postgres"
              until $sql -c 'create table if not exists rows (n int primary key, text text)'; do sleep 0.3; done
              printf '%s\n' 'insert into rows select coalesce(max(n), 0) + 1, md5(random()::text) from rows \watch 0.01' | $sql >/dev/null
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: notes, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata:
  name: sqlite
  namespace: shop
  annotations:
    pre.hook.backup.velero.io/command: '["sh", "-c", "echo pre >/data/hooks"]'
    post.hook.backup.velero.io/command: '["sh", "-c", "echo post >>/data/hooks"]'
    post.hook.restore.velero.io/command: '["sh", "-c", "echo restored >>/data/hooks"]'
    post.hook.restore.velero.io/wait-timeout: 2m
spec:
  terminationGracePeriodSeconds: 1
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: not-for, operator: NotIn, values: [sqlite]}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: notes}}]
  containers:
    - name: sqlite
      image: isopod.local/tests/sqlite:1
      volumeMounts: [{name: data, mountPath: /data}]
      command:
        - sh
        - -c
        - |
          {
            echo 'pragma journal_mode = wal; create table if not exists rows (n integer primary key, text);'
            while echo 'insert into rows (text) values (hex(randomblob(16)));'; do sleep 0.02; done
          } | sqlite3 -cmd '.timeout 10000' /data/db
---
# A static volume. The test replaces ALBUM.
apiVersion: v1
kind: PersistentVolume
metadata: {name: album}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  local: {path: ALBUM}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [a]}]}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: album, namespace: default}
spec: {accessModes: [ReadWriteOnce], storageClassName: "", volumeName: album, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: thumbnails, namespace: default, annotations: {isopod.io/backup: "false"}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: album, namespace: default}
spec:
  terminationGracePeriodSeconds: 1
  volumes:
    - {name: album, persistentVolumeClaim: {claimName: album}}
    - {name: thumbnails, persistentVolumeClaim: {claimName: thumbnails}}
  containers:
    - name: album
      image: isopod.local/tests/sqlite:1
      command: [sleep, "9999"]
      volumeMounts: [{name: album, mountPath: /album}, {name: thumbnails, mountPath: /thumbnails}]
