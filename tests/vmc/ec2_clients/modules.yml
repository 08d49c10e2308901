# One module for each resource of docs/reference/ec2.md that the example does not use. The project has the routed network "lan".
- name: Create, read and delete each kind of resource
  hosts: localhost
  connection: local
  gather_facts: false
  module_defaults:
    group/aws: {endpoint_url: "{{ endpoint }}", region: us-east-1}

  tasks:
    - amazon.aws.ec2_vpc_subnet_info: {filters: {"tag:Name": lan}}
      register: lan
    - amazon.aws.ec2_placement_group: {name: apart, strategy: spread}
    - amazon.aws.ec2_security_group:
        name: web
        description: Web servers
        rules:
          - {proto: tcp, ports: [443], cidr_ip: 0.0.0.0/0}
          - {proto: icmp, icmp_type: 8, icmp_code: -1, cidr_ip: 0.0.0.0/0}
          - {proto: tcp, ports: [22], group_name: web}
      register: group
      loop: [1, 2]
    - amazon.aws.ec2_instance:
        name: web
        image_id: "{{ image }}"
        instance_type: "{{ instance_type }}"
        vpc_subnet_id: "{{ lan.subnets[0].id }}"
        security_group: web
        placement: {group_name: apart}
        tags: {"plasma:notes": Made by Ansible}
        state: running
      register: web
    - ansible.builtin.set_fact: {id: "{{ web.instance_ids[0] }}"}
    - amazon.aws.ec2_tag: {resource: "{{ id }}", tags: {backup: daily}}
    - amazon.aws.ec2_eni_info: {filters: {attachment.instance-id: "{{ id }}"}}
      register: nics
    - amazon.aws.ec2_eip: {device_id: "{{ id }}", in_vpc: true}
      register: address
    - amazon.aws.ec2_ami: {name: golden, instance_id: "{{ id }}", no_reboot: true, wait: true, tags: {Role: base}}
      register: golden
    - amazon.aws.ec2_ami: {image_id: "{{ golden.image_id }}", description: Edited}
      register: edited
    - amazon.aws.ec2_snapshot: {instance_id: "{{ id }}", device_name: /dev/vda}
      register: snapshot
    - amazon.aws.ec2_vol: {instance: "{{ id }}", volume_size: 1, device_name: /dev/sdf}
      register: volume
    - ansible.builtin.assert:
        that:
          - group.results | map(attribute='changed') | list == [true, false]
          - nics.network_interfaces[0].groups[0].group_name == "web"
          - edited.description == "Edited"

    - amazon.aws.ec2_snapshot: {snapshot_id: "{{ snapshot.snapshot_id }}", state: absent}
    - amazon.aws.ec2_instance: {instance_ids: ["{{ id }}"], state: absent}
    - amazon.aws.ec2_vol: {id: "{{ volume.volume_id }}", state: absent}
    - amazon.aws.ec2_ami: {image_id: "{{ golden.image_id }}", state: absent}
    - amazon.aws.ec2_eip: {public_ip: "{{ address.public_ip }}", in_vpc: true, state: absent}
    - amazon.aws.ec2_security_group: {name: web, state: absent}
    - amazon.aws.ec2_placement_group: {name: apart, state: absent}
