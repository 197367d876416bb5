"""The quickstarts of clients for OpenAI's and Anthropic's APIs, with only the model name changed.

    make programs

starts two nodes with the chat model `smol` and the embedding model `minilm`, and runs all of them.
To run some against your own nodes:

    export OPENAI_BASE_URL=http://127.0.0.1:8000/v1 OPENAI_API_KEY=none
    export ANTHROPIC_BASE_URL=http://127.0.0.1:8000 ANTHROPIC_API_KEY=none
    python examples/programs.py openai_chat langchain_agent
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

CHAT_MODEL, EMBEDDING_MODEL = "smol", "minilm"
TEXTS = ["The weather is lovely today.", "It's so sunny outside!", "He drove to the stadium."]
# The cosine similarities that sentence-transformers' quickstart prints for them.
SIMILARITIES = [[1.0, 0.666, 0.1046], [0.666, 1.0, 0.1411], [0.1046, 0.1411, 1.0]]
STRUCTURED_REQUESTS = 100

# Keep these libraries from contacting the internet.
os.environ |= {
    "LITELLM_LOCAL_MODEL_COST_MAP": "true",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "true",
    "OPENAI_AGENTS_DISABLE_TRACING": "true",
    "LANGSMITH_TRACING": "false",
}


def openai_chat() -> str:
    from openai import OpenAI

    client = OpenAI()
    completion = client.chat.completions.create(
        model=CHAT_MODEL,
        messages=[
            {"role": "developer", "content": "Talk like a pirate."},
            {"role": "user", "content": "How do I check if a Python object is a string?"},
        ],
    )
    return completion.choices[0].message.content


def openai_responses() -> str:
    from openai import OpenAI

    client = OpenAI()
    with client.responses.stream(model=CHAT_MODEL, input="Write a short bedtime story.") as stream:
        text = "".join(
            event.delta for event in stream if event.type == "response.output_text.delta"
        )
        assert text == stream.get_final_response().output_text
    return text


def openai_async() -> str:
    from openai import AsyncOpenAI

    async def main() -> str:
        messages = [{"role": "user", "content": "Say this is a test"}]
        async with AsyncOpenAI() as client:
            stream = await client.chat.completions.create(
                model=CHAT_MODEL, messages=messages, stream=True
            )
            return "".join([chunk.choices[0].delta.content or "" async for chunk in stream])

    return asyncio.run(main())


def openai_structured() -> str:
    from openai import AsyncOpenAI
    from pydantic import BaseModel

    class Person(BaseModel):
        name: str
        age: int

    async def one(client: AsyncOpenAI, number: int) -> bool:
        answer = await client.chat.completions.parse(
            model=CHAT_MODEL,
            messages=[{"role": "user", "content": f"Tell me about person {number}."}],
            response_format=Person,
        )
        return isinstance(answer.choices[0].message.parsed, Person)

    async def main() -> int:
        async with AsyncOpenAI(timeout=3600) as client:  # requests are queued
            return sum(
                await asyncio.gather(
                    *(one(client, number) for number in range(STRUCTURED_REQUESTS))
                )
            )

    right = asyncio.run(main())
    assert right == STRUCTURED_REQUESTS, right
    return f"{right} of {STRUCTURED_REQUESTS} answers are a Person"


def openai_tools() -> str:
    from openai import OpenAI

    client = OpenAI()
    sign = {"type": "string", "description": "An astrological sign like Taurus or Aquarius"}
    horoscope = {
        "type": "function",
        "name": "get_horoscope",
        "description": "Get today's horoscope for an astrological sign.",
        "parameters": {"type": "object", "properties": {"sign": sign}, "required": ["sign"]},
    }
    conversation: list[Any] = [
        {"role": "user", "content": "What is my horoscope? I am an Aquarius."}
    ]
    asked: dict[str, Any] = {"model": CHAT_MODEL, "tools": [horoscope]}
    first = client.responses.create(**asked, input=conversation, tool_choice="required")
    (call,) = first.output
    assert list(json.loads(call.arguments)) == ["sign"], call
    output = json.dumps({"horoscope": "Next Tuesday you will befriend a baby otter."})
    result = {"type": "function_call_output", "call_id": call.call_id, "output": output}
    second = client.responses.create(**asked, input=[*conversation, *first.output, result])
    return f"{call.arguments}: {second.output_text or second.output}"


def openai_embeddings() -> str:
    from openai import OpenAI

    return _check_similarities(
        [
            row.embedding
            for row in OpenAI().embeddings.create(model=EMBEDDING_MODEL, input=TEXTS).data
        ]
    )


def anthropic_messages() -> str:
    import anthropic

    client = anthropic.Anthropic()
    asked: dict[str, Any] = {"model": CHAT_MODEL, "max_tokens": 100}
    messages = [{"role": "user", "content": "Hello, Claude"}]
    message = client.messages.create(**asked, messages=messages)
    with client.messages.stream(**asked, messages=messages) as stream:
        text = "".join(stream.text_stream)
        assert text == stream.get_final_message().content[0].text
    return f"{message.content[0].text} / {text}"


def anthropic_tools() -> str:
    import anthropic

    place = {"type": "string", "description": "The city and state, e.g. San Francisco, CA"}
    weather = {
        "name": "get_weather",
        "description": "Get the current weather in a given location",
        "input_schema": {
            "type": "object", "properties": {"location": place}, "required": ["location"],
        },
    }  # fmt: skip
    with anthropic.Anthropic().messages.stream(
        model=CHAT_MODEL, max_tokens=1024, tools=[weather], tool_choice={"type": "any"},
        messages=[{"role": "user", "content": "What's the weather like in San Francisco?"}],
    ) as stream:  # fmt: skip
        (call,) = stream.get_final_message().content
    assert list(call.input) == ["location"], call
    return f"{call.name} {call.input}"


def langchain_chain() -> str:
    from langchain_core.output_parsers import StrOutputParser
    from langchain_core.prompts import ChatPromptTemplate
    from langchain_openai import ChatOpenAI

    prompt = ChatPromptTemplate.from_template("Tell me a short joke about {topic}")
    chain = prompt | ChatOpenAI(model=CHAT_MODEL) | StrOutputParser()
    return chain.invoke({"topic": "bears"}) + " / " + "".join(chain.stream({"topic": "cats"}))


def langchain_structured() -> str:
    from langchain_openai import ChatOpenAI
    from pydantic import BaseModel, Field

    class Movie(BaseModel):
        """A movie with details."""

        title: str = Field(description="The title of the movie")
        year: int = Field(description="The year the movie was released")

    model = ChatOpenAI(model=CHAT_MODEL)
    tool = model.bind_tools([Movie], tool_choice="any").invoke("Name a movie").tool_calls
    movie = model.with_structured_output(Movie).invoke("Provide details about the movie Inception")
    assert isinstance(movie, Movie)
    assert tool[0]["name"] == "Movie"
    return f"{movie!r}, {tool[0]['args']}"


def langchain_agent() -> str:
    from langchain.agents import create_agent

    def get_weather(city: str) -> str:
        """Get weather for a given city."""
        return f"It's always sunny in {city}!"

    agent = create_agent(
        model=f"openai:{CHAT_MODEL}",
        tools=[get_weather],
        system_prompt="You are a helpful assistant",
    )
    message = {"role": "user", "content": "What is the weather in sf"}
    return agent.invoke({"messages": [message]})["messages"][-1].text


def langchain_embeddings() -> str:
    from langchain_core.vectorstores import InMemoryVectorStore
    from langchain_openai import OpenAIEmbeddings

    # Otherwise it sends OpenAI's token ids.
    embeddings = OpenAIEmbeddings(model=EMBEDDING_MODEL, check_embedding_ctx_length=False)
    store = InMemoryVectorStore.from_texts(TEXTS, embedding=embeddings)
    (found,) = store.as_retriever(search_kwargs={"k": 1}).invoke("Where did he go?")
    assert found.page_content == TEXTS[2]
    return _check_similarities(embeddings.embed_documents(TEXTS))


def litellm_completion() -> str:
    from litellm import completion, embedding

    messages = [{"content": "Hello, how are you?", "role": "user"}]
    text = completion(model=f"openai/{CHAT_MODEL}", messages=messages).choices[0].message.content
    parts = completion(model=f"openai/{CHAT_MODEL}", messages=messages, stream=True)
    streamed = "".join(part.choices[0].delta.content or "" for part in parts)
    _check_similarities(
        [row["embedding"] for row in embedding(model=f"openai/{EMBEDDING_MODEL}", input=TEXTS).data]
    )
    return f"{text} / {streamed}"


def litellm_proxy() -> str:
    from openai import OpenAI

    model = {
        "model": f"openai/{CHAT_MODEL}",
        "api_base": os.environ["OPENAI_BASE_URL"],
        "api_key": "none",
    }
    config = {"model_list": [{"model_name": "gpt-4o", "litellm_params": model}]}
    port, key = "4123", "sk-1234-of-this-example"
    with tempfile.TemporaryDirectory() as place:
        path = Path(place, "config.yaml")
        path.write_text(json.dumps(config))  # which is YAML, too
        command = [
            _command_path("litellm"),
            "--config",
            str(path),
            "--host",
            "127.0.0.1",
            "--port",
            port,
        ]
        with _running(
            command, {"LITELLM_MASTER_KEY": key}, f"http://127.0.0.1:{port}/health/liveliness"
        ):
            client = OpenAI(base_url=f"http://127.0.0.1:{port}", api_key=key)
            messages = [{"role": "user", "content": "this is a test request, write a short poem"}]
            answer = client.chat.completions.create(model="gpt-4o", messages=messages)
    return answer.choices[0].message.content


def llm_command() -> str:
    llm = _command_path("llm")
    with tempfile.TemporaryDirectory() as place:
        model = {
            "model_id": CHAT_MODEL, "model_name": CHAT_MODEL,
            "api_base": os.environ["OPENAI_BASE_URL"], "supports_schema": True,
        }  # fmt: skip
        Path(place, "extra-openai-models.yaml").write_text(json.dumps([model]))
        env = os.environ | {"LLM_USER_PATH": place}

        def run(*words: str, given: str = "") -> str:
            command = [llm, *words]
            return subprocess.run(
                command, env=env, input=given, capture_output=True, text=True, check=True
            ).stdout

        dog = json.loads(run("-m", CHAT_MODEL, "--schema", "name, age int", "Invent a dog"))
        assert isinstance(dog["age"], int)
        transcript = run("chat", "-m", CHAT_MODEL, given="My name is Ann\nexit\n")
        return (
            run("-m", CHAT_MODEL, "Ten fun names for a pet pelican") + transcript.partition(">")[2]
        )


def openai_agents() -> str:
    from agents import Agent, Runner

    agent = Agent(name="Assistant", instructions="You are a helpful assistant", model=CHAT_MODEL)
    return Runner.run_sync(agent, "Write a haiku about recursion in programming.").final_output


def instructor_person() -> str:
    import instructor
    from pydantic import BaseModel

    class Person(BaseModel):
        name: str
        age: int

    client = instructor.from_provider(f"openai/{CHAT_MODEL}")
    messages = [{"role": "user", "content": "John is a 30-year-old software engineer"}]
    person = client.create(response_model=Person, messages=messages)
    assert isinstance(person, Person)
    return repr(person)


def llama_index_search() -> str:
    from llama_index.core import Document, Settings, VectorStoreIndex
    from llama_index.embeddings.openai_like import OpenAILikeEmbedding
    from llama_index.llms.openai_like import OpenAILike

    here = {"api_base": os.environ["OPENAI_BASE_URL"], "api_key": "none"}
    Settings.llm = OpenAILike(model=CHAT_MODEL, is_chat_model=True, **here)
    Settings.embed_model = OpenAILikeEmbedding(model_name=EMBEDDING_MODEL, **here)
    index = VectorStoreIndex.from_documents([Document(text=text) for text in TEXTS])
    found = index.as_query_engine(similarity_top_k=1).query("Where did he go?")
    assert found.source_nodes[0].text == TEXTS[2]
    return str(found)


def pydantic_ai_agent() -> str:
    from pydantic import BaseModel
    from pydantic_ai import Agent

    class City(BaseModel):
        city: str
        country: str

    agent = Agent(f"openai-chat:{CHAT_MODEL}", instructions="Be concise, reply with one sentence.")
    text = agent.run_sync('Where does "hello world" come from?').output
    city = Agent(f"openai-chat:{CHAT_MODEL}", output_type=City).run_sync(
        "Where were the olympics held in 2012?"
    )
    assert isinstance(city.output, City)
    return f"{text} / {city.output!r}"


def _check_similarities(vectors: list[list[float]]) -> str:
    """Raises AssertionError unless the similarities match those of sentence-transformers."""
    rows = [[sum(map(float.__mul__, one, other)) for other in vectors] for one in vectors]
    for row, wanted in zip(rows, SIMILARITIES, strict=True):
        assert all(abs(actual - value) < 1e-4 for actual, value in zip(row, wanted, strict=True)), (
            rows
        )
    return "similarities match sentence-transformers"


def _command_path(command: str) -> str:
    """The path of a command in this Python's environment."""
    found = shutil.which(command, path=str(Path(sys.executable).parent))
    if found is None:
        raise ModuleNotFoundError(f"No command {command!r}", name=command)
    return found


@contextmanager
def _running(command: list[str], env: dict[str, str], url: str) -> Iterator[None]:
    """Runs a server, and waits until it answers at `url`."""
    with tempfile.TemporaryFile() as log:
        server = subprocess.Popen(command, env=os.environ | env, stdout=log, stderr=log)
        try:
            for _ in range(240):
                try:
                    with urllib.request.urlopen(url, timeout=5):
                        break
                except OSError:
                    if server.poll() is not None:
                        log.seek(0)
                        raise RuntimeError(log.read().decode()[-2000:]) from None
                    time.sleep(0.5)
            else:
                raise TimeoutError(f"{command[0]} has not started within two minutes")
            yield
        finally:
            server.terminate()
            server.wait()


QUICKSTARTS: dict[str, Callable[[], str]] = {
    name: function for name, function in list(globals().items())
    if callable(function) and getattr(function, "__module__", "") == __name__
    and not name.startswith("_")
}  # fmt: skip
PACKAGES = {  # for modules whose package has another name
    "agents": "openai-agents", "langchain_core": "langchain", "litellm": "'litellm[proxy]'",
    "langchain_openai": "langchain-openai",
    "llama_index": "llama-index-llms-openai-like llama-index-embeddings-openai-like",
    "pydantic_ai": "'pydantic-ai-slim[openai]'",
}  # fmt: skip


def main(names: list[str]) -> int:
    """Runs quickstarts, by default all; returns how many failed."""
    counts = {"work": 0, "fail": 0, "lack a package": 0}
    for name in names or QUICKSTARTS:
        began = time.monotonic()
        try:
            output = QUICKSTARTS[name]()
            assert output.strip(), "an empty answer"
            state = "work"
        except ModuleNotFoundError as error:
            module = str(error.name)
            output = f"is not installed: pip install {PACKAGES.get(module, module)}"
            state = "lack a package"
        except Exception:
            output, state = traceback.format_exc(limit=-4), "fail"
        counts[state] += 1
        shown = output if state == "fail" else " ".join(output.split())[:160]
        print(f"{name:22}{time.monotonic() - began:6.1f} s  {state}: {shown}", flush=True)
    print(", ".join(f"{count} {state}" for state, count in counts.items()))
    return counts["fail"]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
