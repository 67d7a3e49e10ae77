"""Lets independent tests share one run of `exec`, each in a project of its own."""

import re
import shlex
from subprocess import CompletedProcess


def shares_a_run(*, before="", script):
    """Give a test its script, and what to do `before` it outside. `{name}` stands for a parameter."""

    def decorate(test):
        test.shared_scripts = before, script
        return test

    return decorate


class SharedRun:
    """Runs the scripts of a module's selected tests. `projects` and `results` are by the name of the test."""

    def __init__(self, host, request, make_project):
        self.projects, scripts = {}, []
        for item in request.session.items:
            if item.path != request.path or not hasattr(item.function, "shared_scripts"):
                continue
            parameters = item.callspec.params if hasattr(item, "callspec") else {}
            before, script = (text.format(**parameters) for text in item.function.shared_scripts)
            project = self.projects[item.name] = make_project(host, item.name)
            project.outside(before)
            scripts.append(f"env -C {project.path} sh -c {shlex.quote(script)} 2>&1; printf '\\0%s\\0' $?")
        options = [f"--write={project.path}" for project in self.projects.values()]
        done = host.exec(*options, "sh", "-c", "\n".join(scripts))
        assert done.returncode == 0, done.stderr
        outputs = re.findall(r"([^\0]*)\0(\d+)\0", done.stdout)
        self.results = {}
        for name, (output, code) in zip(self.projects, outputs, strict=True):
            stderr = output + "".join(self._messages_for(name, done.stderr))
            self.results[name] = CompletedProcess(name, int(code), stderr=stderr)

    def _messages_for(self, name, stderr):
        """Yield dnsproxy's messages, apart from those that name only the projects of other tests."""
        folders = {project.path.name for project in self.projects.values()}
        for message in re.split(r"(?m)^(?=dnsproxy: )", stderr):
            named = folders.intersection(re.findall(r"\w+", message))
            if not named or self.projects[name].path.name in named:
                yield message
