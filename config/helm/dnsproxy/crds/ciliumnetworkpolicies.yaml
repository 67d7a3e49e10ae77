# Made by `make generate` from the models. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ciliumnetworkpolicies.cilium.io}
spec:
  group: cilium.io
  names:
    kind: CiliumNetworkPolicy
    plural: ciliumnetworkpolicies
    shortNames: [cnp]
  scope: Namespaced
  versions:
  - name: v2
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
            description: 'One rule: the endpoints or nodes that it selects, and their permissions.'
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
              nodeSelector:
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
              ingress:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
                description: Not enforced by dnsproxy.
              ingressDeny:
                type: array
                items: {x-kubernetes-preserve-unknown-fields: true}
                description: Not enforced by dnsproxy.
              egress:
                items:
                  description: The connections and DNS queries that an endpoint may make.
                  properties:
                    toEndpoints:
                      items:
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
                      type: array
                    toCIDR:
                      items: {x-kubernetes-preserve-unknown-fields: true}
                      type: array
                    toCIDRSet:
                      items:
                        description: A prefix except for some smaller ones, or a group of prefixes that only a cluster knows.
                        properties:
                          cidr: {x-kubernetes-preserve-unknown-fields: true}
                          cidrGroupRef: {type: string}
                          cidrGroupSelector: {x-kubernetes-preserve-unknown-fields: true}
                          except:
                            items: {x-kubernetes-preserve-unknown-fields: true}
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toEntities:
                      items:
                        enum: [all, cluster, health, host, ingress, init, kube-apiserver, none, remote-node, cluster-mesh, unmanaged, world, world-ipv4, world-ipv6]
                        type: string
                      type: array
                    toServices:
                      items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      type: array
                    toGroups:
                      items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      type: array
                    toNodes:
                      items:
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
                      type: array
                    icmps:
                      items:
                        description: One entry of icmps.
                        properties:
                          fields:
                            items:
                              description: One type of ICMP message.
                              properties:
                                family:
                                  enum: [IPv4, IPv6, '']
                                  type: string
                                type: {x-kubernetes-preserve-unknown-fields: true}
                              required: [type]
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 40
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toFQDNs:
                      items:
                        description: One entry of toFQDNs or of rules.dns.
                        properties:
                          matchName: {x-kubernetes-preserve-unknown-fields: true}
                          matchPattern: {x-kubernetes-preserve-unknown-fields: true}
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toPorts:
                      items:
                        description: Ports, and the requests that may pass on them.
                        properties:
                          ports:
                            items:
                              description: One port, range of ports, or named port, of one protocol or of all.
                              properties:
                                port: {type: string}
                                endPort: {maximum: 65535, minimum: 0, type: integer}
                                protocol: {type: string}
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 40
                            type: array
                          rules:
                            description: The requests that may pass. Only one kind of rule may have entries.
                            properties:
                              dns:
                                items:
                                  description: One entry of toFQDNs or of rules.dns.
                                  properties:
                                    matchName: {x-kubernetes-preserve-unknown-fields: true}
                                    matchPattern: {x-kubernetes-preserve-unknown-fields: true}
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              http:
                                items: {x-kubernetes-preserve-unknown-fields: true}
                                type: array
                              kafka:
                                items: {x-kubernetes-preserve-unknown-fields: true}
                                type: array
                              l7proto: {type: string}
                              l7:
                                items: {x-kubernetes-preserve-unknown-fields: true}
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          terminatingTLS: {x-kubernetes-preserve-unknown-fields: true}
                          originatingTLS: {x-kubernetes-preserve-unknown-fields: true}
                          serverNames:
                            items: {x-kubernetes-preserve-unknown-fields: true}
                            type: array
                          listener: {x-kubernetes-preserve-unknown-fields: true}
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    authentication: {x-kubernetes-preserve-unknown-fields: true}
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              egressDeny:
                items:
                  description: Connections that an endpoint may not make, even if another rule allows them.
                  properties:
                    toEndpoints:
                      items:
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
                      type: array
                    toCIDR:
                      items: {x-kubernetes-preserve-unknown-fields: true}
                      type: array
                    toCIDRSet:
                      items:
                        description: A prefix except for some smaller ones, or a group of prefixes that only a cluster knows.
                        properties:
                          cidr: {x-kubernetes-preserve-unknown-fields: true}
                          cidrGroupRef: {type: string}
                          cidrGroupSelector: {x-kubernetes-preserve-unknown-fields: true}
                          except:
                            items: {x-kubernetes-preserve-unknown-fields: true}
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toEntities:
                      items:
                        enum: [all, cluster, health, host, ingress, init, kube-apiserver, none, remote-node, cluster-mesh, unmanaged, world, world-ipv4, world-ipv6]
                        type: string
                      type: array
                    toServices:
                      items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      type: array
                    toGroups:
                      items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      type: array
                    toNodes:
                      items:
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
                      type: array
                    icmps:
                      items:
                        description: One entry of icmps.
                        properties:
                          fields:
                            items:
                              description: One type of ICMP message.
                              properties:
                                family:
                                  enum: [IPv4, IPv6, '']
                                  type: string
                                type: {x-kubernetes-preserve-unknown-fields: true}
                              required: [type]
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 40
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toPorts:
                      items:
                        description: Ports of a deny rule.
                        properties:
                          ports:
                            items:
                              description: One port, range of ports, or named port, of one protocol or of all.
                              properties:
                                port: {type: string}
                                endPort: {maximum: 65535, minimum: 0, type: integer}
                                protocol: {type: string}
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 40
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              enableDefaultDeny:
                description: Whether selected endpoints are denied everything that no rule allows.
                properties:
                  ingress: {type: boolean}
                  egress: {type: boolean}
                type: object
                x-kubernetes-preserve-unknown-fields: true
              labels:
                items: {x-kubernetes-preserve-unknown-fields: true}
                type: array
              description: {type: string}
              log:
                description: Text for Cilium's log.
                properties:
                  value: {type: string}
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
            oneOf:
            - required: [endpointSelector]
            - required: [nodeSelector]
            anyOf:
            - required: [egress]
            - required: [egressDeny]
            - required: [ingress]
            - required: [ingressDeny]
          specs:
            type: array
            items:
              description: 'One rule: the endpoints or nodes that it selects, and their permissions.'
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
                nodeSelector:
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
                ingress:
                  type: array
                  items: {x-kubernetes-preserve-unknown-fields: true}
                  description: Not enforced by dnsproxy.
                ingressDeny:
                  type: array
                  items: {x-kubernetes-preserve-unknown-fields: true}
                  description: Not enforced by dnsproxy.
                egress:
                  items:
                    description: The connections and DNS queries that an endpoint may make.
                    properties:
                      toEndpoints:
                        items:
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
                        type: array
                      toCIDR:
                        items: {x-kubernetes-preserve-unknown-fields: true}
                        type: array
                      toCIDRSet:
                        items:
                          description: A prefix except for some smaller ones, or a group of prefixes that only a cluster knows.
                          properties:
                            cidr: {x-kubernetes-preserve-unknown-fields: true}
                            cidrGroupRef: {type: string}
                            cidrGroupSelector: {x-kubernetes-preserve-unknown-fields: true}
                            except:
                              items: {x-kubernetes-preserve-unknown-fields: true}
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toEntities:
                        items:
                          enum: [all, cluster, health, host, ingress, init, kube-apiserver, none, remote-node, cluster-mesh, unmanaged, world, world-ipv4, world-ipv6]
                          type: string
                        type: array
                      toServices:
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        type: array
                      toGroups:
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        type: array
                      toNodes:
                        items:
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
                        type: array
                      icmps:
                        items:
                          description: One entry of icmps.
                          properties:
                            fields:
                              items:
                                description: One type of ICMP message.
                                properties:
                                  family:
                                    enum: [IPv4, IPv6, '']
                                    type: string
                                  type: {x-kubernetes-preserve-unknown-fields: true}
                                required: [type]
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              maxItems: 40
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toFQDNs:
                        items:
                          description: One entry of toFQDNs or of rules.dns.
                          properties:
                            matchName: {x-kubernetes-preserve-unknown-fields: true}
                            matchPattern: {x-kubernetes-preserve-unknown-fields: true}
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toPorts:
                        items:
                          description: Ports, and the requests that may pass on them.
                          properties:
                            ports:
                              items:
                                description: One port, range of ports, or named port, of one protocol or of all.
                                properties:
                                  port: {type: string}
                                  endPort: {maximum: 65535, minimum: 0, type: integer}
                                  protocol: {type: string}
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              maxItems: 40
                              type: array
                            rules:
                              description: The requests that may pass. Only one kind of rule may have entries.
                              properties:
                                dns:
                                  items:
                                    description: One entry of toFQDNs or of rules.dns.
                                    properties:
                                      matchName: {x-kubernetes-preserve-unknown-fields: true}
                                      matchPattern: {x-kubernetes-preserve-unknown-fields: true}
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                http:
                                  items: {x-kubernetes-preserve-unknown-fields: true}
                                  type: array
                                kafka:
                                  items: {x-kubernetes-preserve-unknown-fields: true}
                                  type: array
                                l7proto: {type: string}
                                l7:
                                  items: {x-kubernetes-preserve-unknown-fields: true}
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            terminatingTLS: {x-kubernetes-preserve-unknown-fields: true}
                            originatingTLS: {x-kubernetes-preserve-unknown-fields: true}
                            serverNames:
                              items: {x-kubernetes-preserve-unknown-fields: true}
                              type: array
                            listener: {x-kubernetes-preserve-unknown-fields: true}
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      authentication: {x-kubernetes-preserve-unknown-fields: true}
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                egressDeny:
                  items:
                    description: Connections that an endpoint may not make, even if another rule allows them.
                    properties:
                      toEndpoints:
                        items:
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
                        type: array
                      toCIDR:
                        items: {x-kubernetes-preserve-unknown-fields: true}
                        type: array
                      toCIDRSet:
                        items:
                          description: A prefix except for some smaller ones, or a group of prefixes that only a cluster knows.
                          properties:
                            cidr: {x-kubernetes-preserve-unknown-fields: true}
                            cidrGroupRef: {type: string}
                            cidrGroupSelector: {x-kubernetes-preserve-unknown-fields: true}
                            except:
                              items: {x-kubernetes-preserve-unknown-fields: true}
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toEntities:
                        items:
                          enum: [all, cluster, health, host, ingress, init, kube-apiserver, none, remote-node, cluster-mesh, unmanaged, world, world-ipv4, world-ipv6]
                          type: string
                        type: array
                      toServices:
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        type: array
                      toGroups:
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        type: array
                      toNodes:
                        items:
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
                        type: array
                      icmps:
                        items:
                          description: One entry of icmps.
                          properties:
                            fields:
                              items:
                                description: One type of ICMP message.
                                properties:
                                  family:
                                    enum: [IPv4, IPv6, '']
                                    type: string
                                  type: {x-kubernetes-preserve-unknown-fields: true}
                                required: [type]
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              maxItems: 40
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toPorts:
                        items:
                          description: Ports of a deny rule.
                          properties:
                            ports:
                              items:
                                description: One port, range of ports, or named port, of one protocol or of all.
                                properties:
                                  port: {type: string}
                                  endPort: {maximum: 65535, minimum: 0, type: integer}
                                  protocol: {type: string}
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              maxItems: 40
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                enableDefaultDeny:
                  description: Whether selected endpoints are denied everything that no rule allows.
                  properties:
                    ingress: {type: boolean}
                    egress: {type: boolean}
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                labels:
                  items: {x-kubernetes-preserve-unknown-fields: true}
                  type: array
                description: {type: string}
                log:
                  description: Text for Cilium's log.
                  properties:
                    value: {type: string}
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              type: object
              x-kubernetes-preserve-unknown-fields: true
              oneOf:
              - required: [endpointSelector]
              - required: [nodeSelector]
              anyOf:
              - required: [egress]
              - required: [egressDeny]
              - required: [ingress]
              - required: [ingressDeny]
          status: {x-kubernetes-preserve-unknown-fields: true}
