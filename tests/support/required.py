"""The tests that a selection runs whatever they cost, because it promises what they check.

Each entry is a folder, a file or a function under tests/, with the least number of cases of each of its functions.
"""

ALL = 10**6

LAWS = {
    1: "laws/test_laws.py::test_law_1_a_call_has_no_side_effects",
    2: "laws/test_laws.py::test_law_2_structure_shape_dtype_device_and_strides_are_preserved",
    3: "laws/test_laws.py::test_law_3_bit_identical_on_every_rank",
    4: "laws/test_laws.py::test_law_4_results_match_the_float64_reference_within_tolerance",
    5: "laws/test_laws.py::test_law_5_results_are_bitwise_independent_of_bucketing",
    6: "laws/test_conservation.py::test_error_feedback_conserves_gradients_at_any_world_size",
    7: "laws/test_compression_gloo.py::test_gloo_matches_the_simulator_bitwise",
    8: "reducers/test_ring_reduce.py::test_law_8_ring_byte_counts_match_the_formula",
    9: "foundation/state/test_checkpoint.py::test_a_saved_and_loaded_state_gives_the_same_next_step",
    10: "laws/test_laws.py::test_law_10_repeated_runs_are_bitwise_identical",
    11: "laws/test_mismatches.py::test_law_11_an_exception_on_any_rank_propagates_to_the_caller",
    12: "laws/test_overflow_and_scale.py::test_law_12_nan_and_inf_leave_the_state_unchanged",
    13: "laws/test_overflow_and_scale.py::test_law_13_unscaled_results_do_not_depend_on_the_loss_scale",
    14: "foundation/state/test_state_follows.py::test_a_residual_is_kept_while_its_parameter_has_no_gradient",
    15: "foundation/state/test_state_follows.py::test_a_corrupted_state_raises_an_error_that_names_the_entry",
    16: "laws/test_derivatives.py::test_law_16_jacobians_under_vmap_match_the_reference_or_raise",
    17: "adapters/test_unaveraged.py::test_gradients_that_bypass_the_pipeline_raise",
}

FORMATS = {
    "foundation/state/test_formats.py": 12,
    "foundation/state/test_run_formats.py": 12,
    "foundation/state/test_sharded_formats.py::test_saved_fsdp_and_hsdp_residuals_are_fully_applied_after_loading": 1,
    "foundation/state/test_slices.py::test_sliced_diloco_state_loads_from_every_checkpoint_format": 1,
}

FRAMEWORK_FORMATS = "integrations/test_frameworks.py::test_case[common.checkpoints_of_every_release_continue]"

ON_REAL_RANKS = {
    # The three uses.
    "adapters/test_sync_grads.py::test_training_equals_one_process_on_all_data": 1,
    "adapters/test_ddp.py::test_hook_results_reach_the_gradients_in_every_iteration": 1,
    "stages/test_decorator.py::test_decorated_transforms_match_the_reference_under_the_ddp_hook_and_attach": 1,
    # Each codec.
    "laws/test_compression_gloo.py::test_gloo_matches_the_simulator_bitwise": ALL,
    # Each framework.
    "integrations/test_frameworks.py::test_quick_case": ALL,
    "integrations/test_frameworks.py::test_the_file_of_names_lists_every_case": 1,
}

IN_MAKE_TEST = dict.fromkeys(LAWS.values(), 3) | FORMATS | ON_REAL_RANKS | {"package/test_pins.py": ALL}

NEVER_THINNED = (
    # The programs that once failed, the pages' code, and the stored formats.
    "adapters/test_lifecycles.py::test_example_program_matches_the_reference",
    "docs/test_code_blocks.py",
    "docs/test_front_pages.py",
    "docs/test_quickstart.py",
    "docs/test_pasted_programs.py::test_the_code_of_a_guide_leaves_equal_parameters_on_all_ranks",
    "docs/test_shell_blocks.py",
    "foundation/state/test_formats.py",
    "foundation/state/test_run_formats.py",
    "foundation/state/test_sharded_formats.py",
    "foundation/state/test_slices.py::test_diloco_with_shard_is_sliced_and_loads_the_whole_state_that_0_7_saved",
    "foundation/state/test_slices.py::test_resuming_is_bitwise_exact",
    "foundation/state/test_slices.py::test_sliced_diloco_state_loads_from_every_checkpoint_format",
    FRAMEWORK_FORMATS,
    # The jobs under `python -m ptcollect run`, which share one launch.
    "launcher/test_jobs.py",
    "launcher/test_command.py::test_the_job_gets_its_arguments_streams_and_signals_and_returns_its_exit_code",
    # Each warning's closest right program.
    "laws/test_right_programs.py",
    # The types that users see.
    "package/test_typing.py",
    # The bounds on counts of calls.
    "adapters/test_existing_jobs.py::test_other_all_reduces_do_not_warn_and_are_examined_at_most_once",
    (
        "adapters/test_fsdp_nodes.py::"
        "test_compressed_weights_need_one_all_gather_per_fsdp_unit_and_give_equal_outputs_on_all_ranks"
    ),
    "adapters/test_guard_quiet.py::test_local_steps_send_nothing",
    "adapters/test_hsdp_overlap.py::test_replica_equality_check_hashes_each_weight_at_most_once",
    "adapters/test_work_per_parameter.py",
    "engine/simulation/test_clusters.py::test_on_nccl_the_launches_and_the_host_time_do_not_grow_with_the_nodes",
    "laws/test_cost_guard.py",
)
"""Each case of these guards something else."""

RANDOM_PROGRAMS = {"random_programs": 1, "timing/test_interleavings.py": 1}

ACCURACY = {"examples/test_compressed_training.py::test_compression_with_error_feedback_is_as_accurate_as_dense": 1}

IN_CI = IN_MAKE_TEST | RANDOM_PROGRAMS | ACCURACY | dict.fromkeys(NEVER_THINNED, ALL)

ON_STANDINS = {
    "cuda/test_graphs.py::test_replays_of_a_compressed_step_equal_eager_steps_and_launch_as_much": 1,
    "cuda/test_host_work.py": 1,
    "cuda/test_quickstart.py::test_the_readmes_three_programs_average_gradients_with_triton": 1,
    "cuda/test_training.py::test_training_with_triton_kernels_matches_the_float64_reference": 2,
}
"""Triton's kernels in whole programs, which CI runs on the stand-in GPUs."""

ON_OLDEST_TORCH = dict.fromkeys(LAWS.values(), 3) | {
    "adapters/test_absent_gradients.py": 2,
    "adapters/test_attach.py": 1,
    "adapters/test_attach_rounds.py": 1,
    "adapters/test_attach_torch_features.py": 1,
    "adapters/test_ddp_callers.py": 1,
    "adapters/test_existing_jobs.py": 1,
    "adapters/test_like_ddp.py": 1,
    "adapters/test_node_overlap.py::test_random_delays_and_a_failing_rank_change_no_result": 1,
    "adapters/test_node_overlap.py::test_random_delays_and_a_failing_rank_change_no_result_of_a_direct_call": 1,
    "adapters/test_partial_residuals.py": 1,
    "adapters/test_sync_grads.py": 1,
    "adapters/test_sync_params.py": 1,
    "benchmarks/test_gpu_report.py::test_wrong_gradients_and_an_error_are_recorded_and_the_other_parts_are_kept": 1,
    "commands/test_commands.py": 1,
    "elastic/test_guide.py::test_the_loop_saves_and_resumes": 1,
    "elastic/test_guide.py::test_the_replica_group_and_named_peers_examples_run": 1,
    "elastic/test_peers.py": 1,
    "examples/test_sharded_optimizer.py": 1,
    "foundation/state/test_formats.py": 4,
    "foundation/state/test_run_formats.py": 6,
    "gpu/test_callbacks.py": 1,
    "integrations/test_frameworks.py::test_quick_case": ALL,
    "integrations/test_frameworks.py::test_the_file_of_names_lists_every_case": 1,
    FRAMEWORK_FORMATS: ALL,
    "engine/functional/test_all_gather.py": 1,
    "engine/distributed/test_private_group.py": 1,
    "engine/distributed/test_transports.py": 1,
    "engine/call/test_exposed_time.py": 1,
    "engine/call/test_gain_metrics.py::test_direct_calls_have_totals_for_the_process": 1,
    "package/test_older_torch.py": ALL,
    "reducers/test_everyday_calls.py": 1,
    "reducers/test_halves.py": 1,
    "support/test_ranks.py::test_the_next_task_starts_while_a_thread_of_gloo_still_holds_a_tensor": 1,
}
"""The tests that depend most on torch's release."""
