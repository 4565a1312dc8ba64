"""The communication requests that stages and reducers await, and that an interpreter performs."""
