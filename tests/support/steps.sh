# Records which steps of `.ci/run` or `make test-all` have passed, so that an interrupted run can go on. POSIX sh.

# Prints a checksum of the commit, of all changes to it and of the options $1, or nothing outside a git checkout.
describe_tree() {
  # Without .git here, git would describe an enclosing repository, which may ignore these files.
  [ -e .git ] && git rev-parse --verify --quiet HEAD > /dev/null 2>&1 || return 0
  {
    echo "$1"
    git rev-parse HEAD
    git diff --binary --no-ext-diff HEAD
    git ls-files --others --exclude-standard
    # A nested worktree or a dangling link has no checksum.
    git ls-files -z --others --exclude-standard | xargs -0 cksum /dev/null 2> /dev/null || true
  } | cksum
}

# Starts a new record in the folder $1. If $2 is not empty, it continues the one there, or exits if it cannot.
# $3 has the options that change what a step does.
begin_steps() {
  steps_folder=$1
  tree=$(describe_tree "${3-}")
  if [ -z "$2" ]; then
    rm -rf "$steps_folder"
    mkdir -p "$steps_folder"
    echo "$tree" > "$steps_folder/tree"
    : > "$steps_folder/passed"
  elif [ -z "$tree" ] || [ "$tree" != "$(cat "$steps_folder/tree" 2> /dev/null)" ]; then
    echo "Cannot resume: $steps_folder has no run of this tree with these options. Start a new run." >&2
    exit 2
  fi
}

has_passed() {
  grep -Fqx -e "$1" "$steps_folder/passed"
}

note_passed() {
  echo "$1" >> "$steps_folder/passed"
}
