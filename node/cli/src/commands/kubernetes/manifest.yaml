---
apiVersion: v1
kind: Namespace
metadata:
  name: quorumfs
  # The pods reach the plugin's socket through a hostPath.
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: quorumfs}
spec:
  # A detach fences the worker.
  attachRequired: true
  # A repeated publish replaces a mount that has crashed.
  requiresRepublish: true
  # The kubelet must not change the owners in a tree that other pods are using.
  fsGroupPolicy: ReadWriteOnceWithFSType
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: quorumfs}
provisioner: quorumfs
allowVolumeExpansion: true
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: quorumfs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: quorumfs-controller}
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments, volumeattachments/status]
    verbs: [get, list, watch, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources:
      - volumesnapshots
      - volumesnapshotcontents
      - volumesnapshotcontents/status
    verbs: [get, list, watch, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: quorumfs-controller}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: quorumfs-controller
subjects: [{kind: ServiceAccount, name: controller, namespace: quorumfs}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: election, namespace: quorumfs}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: election, namespace: quorumfs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: election}
subjects: [{kind: ServiceAccount, name: controller, namespace: quorumfs}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: registrar, namespace: quorumfs}
spec:
  selector: {matchLabels: {app: quorumfs-registrar}}
  template:
    metadata: {labels: {app: quorumfs-registrar}}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      securityContext: {runAsUser: 0, seLinuxOptions: {type: spc_t}}
      volumes:
        - name: socket
          hostPath: {path: "$SOCKETS", type: Directory}
        - name: registration
          hostPath: {path: "$KUBELET/plugins_registry", type: Directory}
      containers:
        - name: registrar
          image: "$REGISTRY/csi-node-driver-registrar:v2.17.0"
          args:
            - --csi-address=/csi/csi.sock
            - "--kubelet-registration-path=$SOCKETS/csi.sock"
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
---
apiVersion: apps/v1
# One of these pods leads. Another must be ready to detach its worker's volumes.
kind: DaemonSet
metadata: {name: controller, namespace: quorumfs}
spec:
  selector: {matchLabels: {app: quorumfs-controller}}
  template:
    metadata: {labels: {app: quorumfs-controller}}
    spec:
      serviceAccountName: controller
      priorityClassName: system-cluster-critical
      # The kubelet sets this label when it registers the driver.
      nodeSelector: {quorumfs/worker: "true"}
      securityContext: {runAsUser: 0, seLinuxOptions: {type: spc_t}}
      volumes:
        - name: socket
          hostPath: {path: "$SOCKETS", type: Directory}
      containers:
        - name: provisioner
          image: "$REGISTRY/csi-provisioner:v6.3.0"
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            - --default-fstype=quorumfs
            - --extra-create-metadata
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: attacher
          image: "$REGISTRY/csi-attacher:v4.12.0"
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s]
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: resizer
          image: "$REGISTRY/csi-resizer:v2.2.1"
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            - --handle-volume-inuse-error=false
          volumeMounts: [{name: socket, mountPath: /csi}]
