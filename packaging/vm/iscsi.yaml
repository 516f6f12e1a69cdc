# For `check`: iSCSI as a raw block volume, with an initiator name, and over two paths.
apiVersion: v1
kind: PersistentVolume
metadata: {name: raw}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 100Mi}
  volumeMode: Block
  iscsi: {targetPortal: "127.0.0.1:3260", iqn: "iqn.2026-01.test:raw", lun: 1}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raw}
spec: {accessModes: [ReadWriteOnce], storageClassName: "", volumeName: raw, volumeMode: Block, resources: {requests: {storage: 100Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: raw}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: "isopod.local/examples/busybox:1", command: [sleep, "100000"], volumeDevices: [{name: data, devicePath: /dev/data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: raw}}]
---
apiVersion: v1
kind: Pod
metadata: {name: initiator}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: "isopod.local/examples/busybox:1", command: [sleep, "100000"], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, iscsi: {targetPortal: "127.0.0.1:3260", iqn: "iqn.2026-01.test:initiator", lun: 1, initiatorName: "iqn.2026-01.test:custom"}}]
---
apiVersion: v1
kind: Pod
metadata: {name: multipath}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: "isopod.local/examples/busybox:1", command: [sleep, "100000"], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, iscsi: {targetPortal: "127.0.0.1:3260", iqn: "iqn.2026-01.test:multipath", lun: 1, portals: ["127.0.0.2:3260"]}}]
