"""Flask-Caching, which cannot extend an expiry."""

import sys

from flask import Flask
from flask_caching import Cache
from serve import serve

cache = Cache(Flask(__name__), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": sys.argv[1]})


def login(user):
    cache.add(user, user, timeout=3600)
    return user


def logout(key):
    cache.delete(key)


serve(login=login, read=cache.get, touch=cache.get, logout=logout)
