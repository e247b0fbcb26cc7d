"""Django's sessions in its RedisCache."""

import sys

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from serve import serve

settings.configure(
    SECRET_KEY="test",
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1]}},
)


def login(user):
    session = SessionStore()
    session["user"] = user
    session.save()
    return session.session_key


def read(key):
    # Loading a session hides connection errors, whereas `exists` reports them.
    session = SessionStore(key)
    return session["user"] if session.exists(key) else None


def touch(key):
    cache.touch(SessionStore(key).cache_key, 3600)


serve(login=login, read=read, touch=touch, logout=SessionStore().delete)
