# Written by deploy/kubernetes/render. docs/guides/deploy/kubernetes.md says in which order to apply these files.
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.11.0
  name: holdfast-update.holdfast
  annotations:
    # An API server whose last binding with this paramKind is deleted reads no more budgets until it restarts.
    helm.sh/resource-policy: keep
    # In force before the StatefulSet changes.
    argocd.argoproj.io/sync-wave: "-1"
spec:
  failurePolicy: Fail
  paramKind: { apiVersion: policy/v1, kind: PodDisruptionBudget }
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: "holdfast"
    objectSelector:
      matchLabels:
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: "holdfast"
        app.kubernetes.io/component: node
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE] }
  matchConditions:
    - name: by-the-controller
      expression: >-
        request.userInfo.username in ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    # A pod that has ended, is pending or cannot start has no vote to lose.
    - name: running
      expression: >-
        oldObject.status.phase == 'Running'
        && !oldObject.status.?containerStatuses.orValue([]).exists(c, c.name == 'holdfast' && !has(c.state.running))
  variables:
    - name: isTheOnlyOneDown
      expression: >-
        params.metadata.name == 'holdfast' && params.status.currentHealthy >= params.status.desiredHealthy
        && !oldObject.status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
  validations:
    - expression: params.status.disruptionsAllowed > 0 || params.status.expectedPods == 0 || variables.isTheOnlyOneDown
      messageExpression: "'the update waits until the other pods of ' + params.metadata.name + ' are ready'"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.11.0
  name: holdfast-update.holdfast
  annotations:
    # An API server whose last binding with this paramKind is deleted reads no more budgets until it restarts.
    helm.sh/resource-policy: keep
    # In force before the StatefulSet changes.
    argocd.argoproj.io/sync-wave: "-1"
spec:
  policyName: holdfast-update.holdfast
  validationActions: [Deny]
  paramRef:
    namespace: "holdfast"
    selector:
      matchLabels:
        holdfast/cluster: "payments"
        holdfast/region: "eu"
    # Deny would keep the pods of an uninstalled release from being deleted.
    parameterNotFoundAction: Allow
