"""Sequences of requests from sequences/: the two answers to each step are a case.

Two more sequences are programs, because they compare more than the JSON of two answers: curl.py and metrics_api.py.
"""

from . import certificates, curl, metrics_api, webhook
from .answers import Answer, Difference, compare
from .session import Session, in_parallel
from .steps import Actor, Step, is_awaited, read_scripts
from .values import Json, pick


def run(session: Session) -> None:
    with webhook.serving(session.upstream.plane.pki) as client_config:
        scripts = read_scripts(session, "sequences")
        in_parallel(lambda script: play(session, *script, {"webhook": client_config}), scripts)
    for program in (curl, metrics_api):
        if session.wants(program.NAME):
            program.run(session)


def play(session: Session, name: str, steps: list[Step], variables: dict[str, Json]) -> None:
    actors = session.both(lambda client: Actor(client, name, variables))
    for step in steps:
        upstream, skiff = (actor.perform(step) for actor in actors)
        found = compare(compared_part(upstream, step), compared_part(skiff, step))
        # A script that fails in both clusters would pass without comparing anything.
        if not is_awaited(upstream, step.options.get("until")) or (step.verb == "create" and not upstream.ok):
            found.append(Difference("object", "the script fails upstream", upstream.summary(), skiff.summary()))
        session.record("sequences", actors[0].kind(step), f"{name}: {step}", found, step.body)


def compared_part(answer: Answer, step: Step) -> Answer:
    if not answer.ok:
        return answer
    body = certificates.with_decoded_certificate(answer.body)
    if "only" in step.options:
        body = {path: pick(body, path) for path in step.options["only"]}
    return answer.with_body(body)
