"""Gives `AsyncClient` the interface of `Client`, so that one test covers both."""

import asyncio
import inspect


class Blocking:
    """Runs each method of an asynchronous object on an event loop in another thread, and waits for it."""

    def __init__(self, target, loop):
        self._target = target
        self._loop = loop

    def __getattr__(self, name):
        attribute = getattr(self._target, name)
        if not callable(attribute):
            return attribute

        async def call(arguments, options):
            options = {option: unwrap(value) for option, value in options.items()}
            result = attribute(*map(unwrap, arguments), **options)
            if inspect.isawaitable(result):
                result = await result
            return Blocking(result, self._loop) if type(result).__name__.startswith("Async") else result

        def wait(*arguments, **options):
            return asyncio.run_coroutine_threadsafe(call(arguments, options), self._loop).result()

        return wait

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *exception):
        return self.__aexit__(*exception)

    def __iter__(self):
        return self.__aiter__()

    def __next__(self):
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None

    def __repr__(self):
        return repr(self._target)


def unwrap(value):
    return value._target if isinstance(value, Blocking) else value
