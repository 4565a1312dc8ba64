"""Build the summary tables of benchmark results for the README and the manual.

This module also builds the other tables that the `remeasure` command updates. The rest are in `tables.py`.
"""

from __future__ import annotations

from statistics import median

from benchmarks.cluster import (
    device_memory,
    finetune_readme,
    host_time,
    one_machine,
    pcie_nodes,
    published_steps,
    readme_chain,
    sharded_step,
)
from benchmarks.cluster.predicted_steps import format_plans, format_ratios, format_steps
from benchmarks.convergence import (
    different_classes,
    early_steps,
    error_by_ranks,
    finetune_sharded,
    further_steps,
    update_error,
)
from benchmarks.convergence.finetune import COMPARED
from benchmarks.harness.hooks import read_results
from benchmarks.pages import early_micro_batches
from benchmarks.pages.names import FROM_SCRATCH, LINK_TITLES, name_contender
from benchmarks.pages.race import list_final_rows
from benchmarks.pages.sources import MEASURED, SITE_CONTENDERS, TIMINGS, Source, list_source_rows
from benchmarks.pages.tables import format_table
from benchmarks.sync import core_speed, direct_call, exchanges
from benchmarks.sync.link_speed import CONTENDERS, LINKS, ONE_RANK, OTHER_CONTENDERS

MODEL_TITLES = {"gpt2": "GPT-2", "llama1b": "Llama 1B", "resnet50": "ResNet-50", "lora": "LoRA", "llama8b": "Llama 8B"}
CLUSTER_ROWS = (
    ("gpt2", "fp16 hook", "torch's fp16 hook"),
    ("gpt2", "dense", '`"dense"`'),
    *((model, "int8", '`"int8"`') for model in ("gpt2", "llama1b", "resnet50", "lora")),
    ("llama8b", "fsdp", "stock FSDP2"),
    ("llama8b", "fsdp int8", 'FSDP2, `"int8"`'),
)
SITE_TITLES = {
    "torchft_16": "torchft, float32, 16 connections",
    "float32": "`pc.rounds`, float32",
    "int8": "`pc.rounds` with `recipes.diloco(1)`, int8",
}


def add_source(table: str, title: str) -> str:
    """Append to `table` the command, commits and torch releases with which the benchmark called `title` was run."""
    ((_, command, commits, releases),) = list_source_rows(source for source in TIMINGS if source.title == title)
    return f"{table}\n\n`python -m benchmarks {command.strip('`')}`, commit {commits}, torch {releases}."


def format_link_speed() -> str:
    columns = [read_results("link_speed")[link]["seconds"] for link in LINKS]
    rows = ([name_contender(hook), *(f"{median(each[hook]):.2f}" for each in columns)] for hook in CONTENDERS)
    table = format_table(["Seconds per step", *(LINK_TITLES[link] for link in LINKS)], rows)
    cpu = read_results("link_speed")[LINKS[-1]]["machine"]["cpu"]
    return f"{table}\n\nMedians of {len(columns[-1]['ddp'])} steps on {cpu}."


def format_link_speed_models() -> str:
    """Return the steps of `link_speed --model`, each with its ratio to that of torch's bf16 hook."""
    results, rows = read_results("link_speed_models"), []
    for key, run in results.items():
        model, link = key.split(", ")
        medians = {hook: median(seconds) for hook, seconds in run["seconds"].items()}
        cells = [f"{medians[hook]:.2f} ({medians[hook] / medians['stock_bf16']:.2f})" for hook in OTHER_CONTENDERS]
        rows.append([f"{model}, {LINK_TITLES[link]}", *cells])
    return format_table(["Seconds per step (ratio)", *map(name_contender, OTHER_CONTENDERS)], rows)


def format_direct_call() -> str:
    result = read_results("direct_call")["calls"]
    source = f"Measured on {result['machine']['cpu']}, with MPICH {result['mpich']}."
    return f"{direct_call.format_calls(result['seconds'])}\n\n{source}"


def format_direct_call_summary() -> str:
    """Return the median time of each pipeline, and of the fastest configuration of each peer."""
    result, names, rows = read_results("direct_call")["calls"], ("dense", "sqrt8", "MPICH", "gloo"), []
    for size, samples in result["seconds"].items():
        fastest = (min(median(each) for key, each in samples.items() if key.startswith(name)) for name in names)
        rows.append([size, *map(direct_call.format_milliseconds, fastest)])
    table = format_table(["Milliseconds per call", '`"dense"`', '`"sqrt8"`', "MPICH", "gloo"], rows)
    return f"{table}\n\nMedians on {result['machine']['cpu']}, with MPICH {result['mpich']}."


def format_race() -> str:
    return format_table(
        ["Contender", "Steps", "Seconds, mean and range", "Speed relative to one rank"], list_final_rows()
    )


def format_sites() -> str:
    runs = {name: read_results("long_links")[f"distilgpt2, {name}"] for name in SITE_CONTENDERS}
    rows = ([SITE_TITLES[name], f"{run['seconds'][-1]:.1f}", f"{run['loss']:.4f}"] for name, run in runs.items())
    return format_table(["DiLoCo", "Seconds per round", "Held-out loss"], rows)


def format_clusters() -> str:
    results, rows = read_results("cluster_cost"), []
    for model, method, title in CLUSTER_ROWS:
        runs = [row for section in ("scale", "models", "shards") for row in results[section]["rows"]]
        small, large = (row for row in runs if (row["model"], row["method"]) == (model, method))
        counts = [f"{large['launches']:,}", f"{large['python'] / small['python']:.2f}", f"{large['uplink']:.2f}"]
        rows.append([MODEL_TITLES[model], title, *counts])
    header = ["Model", "Method", "NCCL launches", "Python calls, 512 / 16 ranks", "Sent by a node"]
    return add_source(format_table(header, rows, text_columns=2), "GPU clusters")


def format_predicted_steps() -> str:
    return add_source(format_steps(read_results("predicted_steps")["steps"]["rows"]), "Predicted step times")


def format_plan_errors() -> str:
    result = read_results("predicted_steps")["steps"]
    source = f"`python -m benchmarks predicted_steps --save`, commit `{result['machine']['revision'][:7]}`."
    return f"{format_plans(result['rows'])}\n\n{source}"


def format_plan_host_time() -> str:
    result = read_results("host_time")["costs"]
    source = f"`python -m benchmarks host_time --save`, commit `{result['machine']['revision'][:7]}`."
    return f"{host_time.format_plans(result['jobs'])}\n\n{source}"


def format_readme_chain(models: tuple[str, ...], programs: tuple[str, ...]) -> str:
    rows = [row for row in read_results("readme_chain")["steps"]["rows"] if row["title"].startswith(models)]
    return readme_chain.format_steps(rows, programs)


def format_readme_programs() -> str:
    rows = finetune_readme.list_rows(read_results("finetune_readme")["programs"]["runs"])
    return add_source(format_table(finetune_readme.HEADER, rows), "Hooks and direct calls")


def format_finetune() -> str:
    runs = {hook: read_results("finetune")[f"{hook}, loopback"] for hook in COMPARED}
    rows = [["before training", f"{runs['ddp']['initial_loss']:.4f}", ""]]
    rows += [
        [name_contender(hook), f"{run['loss']:.4f}", f"{run['peak_bytes'] / 1e9:.1f}"] for hook, run in runs.items()
    ]
    return format_table(["Contender", "Held-out loss", "Peak GB per rank"], rows)


def format_from_scratch() -> str:
    runs = [run for run in read_results("recipes") if run["steps"] == 1000 and run["call"] in FROM_SCRATCH]
    runs.sort(key=lambda run: -run["sent"])
    rows = (
        [
            FROM_SCRATCH[run["call"]] if run["ranks"] > 1 else "one rank alone",
            f"{run['sent']:,.0f}",
            f"{run['loss']:.2f}",
        ]
        for run in runs
    )
    return format_table(["Pipeline", "Bytes per rank and step", "Loss"], rows)


def format_adamw_errors(pipelines: dict[str, str]) -> str:
    return update_error.format_adamw_table(read_results("update_error"), pipelines)


def format_goodput() -> str:
    run = read_results("chaos")
    rows = [
        ["Possible steps that reach the shared model", f"{100 * run['goodput']:.0f} %"],
        ["The same for synchronous training that restarts at each death", f"{100 * run['goodput in step']:.0f} %"],
        ["Loss, relative to an undisturbed run", f"{run['loss over that of the undisturbed run']:.2f}"],
    ]
    return add_source(format_table(["Measure", "Result"], rows), "Failures")


def format_headlines() -> str:
    """Return the README's table: the median step times and the loss of the recommended pipeline and its rivals."""
    links, rows = ("500mbit", "300mbit", "200mbit", "loopback"), []
    for hook in ("sqrt8", "sqrt5", "sqrt4", "stock_bf16", "powersgd", "ddp", ONE_RANK):
        seconds = (median(read_results("link_speed")[link]["seconds"][hook]) for link in links)
        loss = "" if hook == ONE_RANK else f"{read_results('finetune')[f'{hook}, loopback']['loss']:.4f}"
        rows.append([name_contender(hook), *(f"{each:.1f} s" for each in seconds), loss])
    return format_table(["Contender", *(LINK_TITLES[link] for link in links), "Held-out loss"], rows)


def format_sources(sources: tuple[Source, ...]) -> str:
    """Return a table of the commands, commits and torch releases that produced the results of a page of the manual.

    The tables in results/ are not listed, because each is followed by its own command and commit.
    """
    header = ["Results", "`python -m benchmarks`", "Commit", "torch"]
    return format_table(header, list_source_rows(sources), text_columns=4)


SUMMARIES = {
    "headlines": format_headlines,
    "link_speed": format_link_speed,
    "link_speed_models": format_link_speed_models,
    "accumulation": early_micro_batches.format_times,
    "accumulation_costs": early_micro_batches.format_costs,
    "early_steps": lambda: early_steps.format_table(read_results("early_steps")),
    "early_times_to_loss": early_micro_batches.format_times_to_loss,
    "direct_call": format_direct_call,
    "direct_call_summary": format_direct_call_summary,
    "race": format_race,
    "sites": format_sites,
    "clusters": format_clusters,
    "predicted_steps": format_predicted_steps,
    "predicted_ratios": lambda: format_ratios(read_results("predicted_steps")["steps"]["rows"]),
    "core_speed": lambda: core_speed.format_calls(read_results("core_speed")["calls"]["seconds"]),
    "experts": lambda: exchanges.format_experts(read_results("exchanges")["experts"]),
    "exchanges": lambda: add_source(exchanges.format_calls(read_results("exchanges")), "Differentiable exchanges"),
    "one_machine": lambda: add_source(
        one_machine.format_rows(read_results("one_machine")["steps"]["rows"]), "One machine without NVLink"
    ),
    "further_steps": lambda: further_steps.format_table(read_results("further_steps")),
    "different_classes": lambda: different_classes.format_table(read_results("different_classes")),
    "error_by_ranks": lambda: error_by_ranks.format_table(read_results("error_by_ranks")),
    "class_errors": lambda: update_error.format_classes_table(read_results("update_error_classes")),
    "codec_errors": lambda: format_adamw_errors(update_error.MAIN),
    "eight_bit_errors": lambda: format_adamw_errors(update_error.EIGHT_BITS),
    "four_bit_errors": lambda: format_adamw_errors(update_error.FOUR_BITS),
    "centered_errors": lambda: format_adamw_errors(update_error.CENTERED),
    "muon_errors": lambda: update_error.format_muon_table(read_results("update_error")),
    "device_memory": lambda: add_source(
        device_memory.format_rows(read_results("device_memory")["peaks"]["rows"]), "Device memory"
    ),
    "plan_on_gpus": format_plan_errors,
    "pcie_nodes": lambda: add_source(
        pcie_nodes.format_rows(read_results("pcie_nodes")["steps"]["rows"]), "Nodes without NVLink"
    ),
    "readme_calls": lambda: add_source(
        readme_chain.format_calls(read_results("readme_chain")["calls"]["seconds"]), "One call"
    ),
    # The table `predicted_steps` has `attach` for Llama 1B and GPT-2.
    "readme_chain_llama": lambda: format_readme_chain(("Llama 1B",), ("hook", "ring", "loop", "flat")),
    "readme_chain_gpt2": lambda: format_readme_chain(("GPT-2",), ("hook", "ring", "loop")),
    "readme_chain_small": lambda: add_source(
        format_readme_chain(("ResNet-50", "LoRA"), ("hook", "ring", "loop", "attach")),
        "Hooks and direct calls, predicted",
    ),
    "host_time": lambda: add_source(
        host_time.format_costs(read_results("host_time")["costs"]["jobs"]), "The host's time"
    ),
    "published_steps": published_steps.format_errors,
    "plan_host_time": format_plan_host_time,
    "readme_programs": format_readme_programs,
    "sharded_step": lambda: add_source(
        sharded_step.format_layouts(read_results("sharded_step")["100mbit"]["layouts"]), "Sharded optimizers"
    ),
    "sharded_predicted": lambda: add_source(
        sharded_step.format_predictions(read_results("sharded_step")["predicted"]["jobs"]),
        "Sharded optimizers, predicted",
    ),
    "finetune_sharded": lambda: add_source(
        finetune_sharded.format_runs(read_results("finetune_sharded")), "Sharded optimizers, fine-tuning"
    ),
    "finetune": format_finetune,
    "from_scratch": format_from_scratch,
    "goodput": format_goodput,
    "sources": lambda: format_sources(MEASURED),
}
