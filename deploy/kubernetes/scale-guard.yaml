# Refuses to scale away a member of the cluster in aegis.yaml, which the disruption budget doesn't prevent.
# These objects apply to all namespaces, so only a cluster administrator can create them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: aegis-scale-guard
spec:
  # The validations run once for each pod that the binding selects.
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [aegis]
        operations: [UPDATE]
  matchConditions:
    # Scaling to 0 stops the whole cluster on purpose.
    - name: scales-down
      expression: >-
        object.spec.?replicas.orValue(0) > 0 && object.spec.replicas < oldObject.spec.?replicas.orValue(0)
  variables:
    - name: isRemoved
      expression: >-
        params.metadata.name.matches('^aegis-[0-9]+$')
        && int(params.metadata.name.split('-')[1]) >= object.spec.replicas
    # /readyz fails once a node is decommissioned.
    - name: isMember
      expression: params.status.?conditions.orValue([]).exists(each, each.type == 'Ready' && each.status == 'True')
  validations:
    - expression: object.spec.replicas >= 3
      message: aegis needs three pods to tolerate a failure; scale to 0 to stop all of them
    - expression: "!(variables.isRemoved && variables.isMember)"
      messageExpression: >-
        params.metadata.name + ' is still a member: run `aegis node decommission ' + params.metadata.name
        + '`, and wait until its pod is no longer ready'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: aegis-scale-guard
spec:
  policyName: aegis-scale-guard
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: {app.kubernetes.io/name: aegis}
    parameterNotFoundAction: Allow
---
# A stopped cluster has no pods, so only its volumes show how many members it has.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: aegis-start-guard
spec:
  paramKind: {apiVersion: v1, kind: PersistentVolumeClaim}
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [aegis]
        operations: [UPDATE]
  matchConditions:
    - name: starts
      expression: object.spec.?replicas.orValue(0) > 0 && oldObject.spec.?replicas.orValue(0) == 0
  validations:
    - expression: >-
        !params.metadata.name.matches('^data-aegis-[0-9]+$') || has(params.metadata.deletionTimestamp)
        || int(params.metadata.name.split('-')[2]) < object.spec.replicas
      messageExpression: >-
        params.metadata.name + ' would have no pod: start as many pods as before, or delete this claim if its node '
        + 'was decommissioned'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: aegis-start-guard
spec:
  policyName: aegis-start-guard
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: {app.kubernetes.io/name: aegis}
    parameterNotFoundAction: Allow
