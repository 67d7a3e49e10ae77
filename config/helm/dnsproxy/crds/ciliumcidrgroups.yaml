# Made by `make generate` from the models. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ciliumcidrgroups.cilium.io}
spec:
  group: cilium.io
  names:
    kind: CiliumCIDRGroup
    plural: ciliumcidrgroups
    shortNames: [ccg]
  scope: Cluster
  versions:
  - name: v2
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: Defined by dnsproxy 0.15.0
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              externalCIDRs:
                type: array
                items: {type: string, format: cidr}
            required: [externalCIDRs]
  - name: v2alpha1
    served: true
    storage: false
    schema:
      openAPIV3Schema:
        type: object
        description: Defined by dnsproxy 0.15.0
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              externalCIDRs:
                type: array
                items: {type: string, format: cidr}
            required: [externalCIDRs]
