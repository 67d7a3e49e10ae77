"""The compact set of questions, against a plain one."""

import random
import tracemalloc

from helpers.engine.zombie_world import A, B, C, numbered

from dnsproxy.cache.questions import SIZES, Question, Questions

ALL = [Question(name, size) for name in (A, B, C) for size in SIZES]


def test_it_holds_what_a_set_holds():
    chance, questions, plain = random.Random(1), Questions(), set()
    for _ in range(500):
        question = chance.choice(ALL)
        if chance.random() < 0.4:
            questions.add(question)
            plain.add(question)
        else:
            questions.discard(question)
            plain.discard(question)
        assert sorted(questions) == [each for each in ALL if each in questions] == sorted(plain)
        assert bool(questions) == bool(plain)


def test_a_name_keeps_its_place_until_it_has_no_question_left():
    questions = Questions()
    for question in Question(B, 16), Question(A, 4), Question(B, 4), Question(C, 4), Question(A, 4):
        questions.add(question)
    assert list(questions) == [(B, 4), (B, 16), (A, 4), (C, 4)]
    questions.discard(Question(B, 4))
    questions.discard(Question(A, 4))
    questions.add(Question(A, 4))
    assert list(questions) == [(B, 16), (C, 4), (A, 4)]


def test_its_memory_shrinks_as_the_questions_leave():
    questions, many = Questions(), [Question(numbered(number), 4) for number in range(2_000)]
    tracemalloc.start()
    try:
        for question in many:
            questions.add(question)
        when_full, _ = tracemalloc.get_traced_memory()
        for question in many[:1_800]:
            questions.discard(question)
        when_short, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert when_short < when_full / 4
    assert list(questions) == many[1_800:]
