# Made by `make generate` from the models. Do not edit.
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
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
    - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].reason'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].message', priority: 1}
    schema:
      openAPIV3Schema:
        type: object
        description: Defined by dnsproxy 0.15.0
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
                  matchLabels:
                    type: object
                    additionalProperties: {type: string, default: ''}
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
                      anyOf:
                      - required: [key, operator, values]
                        maxProperties: 3
                        properties:
                          operator:
                            enum: [In, NotIn]
                          values: {minItems: 1}
                      - required: [key, operator, values]
                        maxProperties: 3
                        properties:
                          operator:
                            enum: [Exists, DoesNotExist]
                          values: {maxItems: 0}
                      - required: [key, operator]
                        maxProperties: 2
                        properties:
                          operator:
                            enum: [Exists, DoesNotExist]
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
                anyOf:
                - required: [matchLabels]
                  maxProperties: 1
                - required: [matchExpressions]
                  maxProperties: 1
                - required: [matchLabels, matchExpressions]
                  maxProperties: 2
                - {maxProperties: 0}
              allow:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
              resolve:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
              deny:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
              mode:
                enum: [audit, enforce]
                type: string
            required: [endpointSelector]
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status: {x-kubernetes-preserve-unknown-fields: true}
