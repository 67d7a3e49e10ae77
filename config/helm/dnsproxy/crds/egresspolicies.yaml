# Made by `make manifests` from the models. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: egresspolicies.policy.dnsproxy}
spec:
  group: policy.dnsproxy
  names:
    kind: EgressPolicy
    plural: egresspolicies
    shortNames: [egp]
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            description: The selected endpoints, and the names that they may resolve and connect to.
            properties:
              endpointSelector:
                description: A label selector; an empty one selects everything in its scope.
                properties:
                  matchLabels: {type: object, x-kubernetes-preserve-unknown-fields: true}
                  matchExpressions:
                    items:
                      description: One entry of matchExpressions.
                      properties:
                        key: {type: string}
                        operator:
                          enum: [In, NotIn, Exists, DoesNotExist]
                          type: string
                        values:
                          items: {type: string}
                          type: array
                      required: [key, operator]
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              allow:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
              resolve:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
              mode:
                enum: [audit, enforce]
                type: string
            required: [endpointSelector]
            type: object
            x-kubernetes-preserve-unknown-fields: true
