# Updates running installations, one host at a time. See "With Ansible" in docs/operations.md.
- hosts: all
  become: true
  serial: 1
  vars: {repository: "https://git.example.com/policies.git", accept: [0]}
  tasks:
  - name: Fetch the policies
    git: {repo: "{{ repository }}", dest: /etc/dnsproxy/staged}
  - name: Check them
    command: dnsproxy check /etc/dnsproxy/staged
    changed_when: false
  - name: Compare them with the rules in force
    command: dnsproxy diff /etc/dnsproxy/staged
    register: report
    changed_when: false
    failed_when: report.rc not in accept
  - name: Remember the former settings
    slurp: {src: /etc/dnsproxy/dnsproxy.yaml}
    register: former
  # `validate` checks a temporary copy, and relative paths in the settings start at that copy.
  - name: Install the settings
    copy: {src: dnsproxy.yaml, dest: /etc/dnsproxy/dnsproxy.yaml, mode: "0644", validate: dnsproxy check --config %s}
    register: settings
  # New files are readable by all, whatever root's umask, because the daemon runs as another user.
  - name: Install the policies
    shell: umask 022 && rsync -rlci --chmod=D755,F644 --delay-updates --delete-after --exclude=.git /etc/dnsproxy/staged/ /etc/dnsproxy/policies.d/
    register: copied
    changed_when: copied.stdout != ""
  - when: settings.changed or copied.changed
    block:
    - name: Reload
      command: dnsproxy reload
      register: reloaded
    - name: Restart for the settings that need it
      service: {name: dnsproxy, state: restarted}
      when: "'need a restart' in reloaded.stdout"
    rescue:
    - name: Restore the former settings
      copy: {content: "{{ former.content | b64decode }}", dest: /etc/dnsproxy/dnsproxy.yaml, mode: "0644"}
      when: settings.changed
    - name: Start with them
      service: {name: dnsproxy, state: restarted}
      when: settings.changed
    - name: Leave the other hosts alone
      fail: {msg: "The change has failed, and the former settings are in place. See journalctl -u dnsproxy."}
