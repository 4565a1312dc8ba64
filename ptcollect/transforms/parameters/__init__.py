"""Transforms that periodically average parameters instead of gradients, such as local SGD and DiLoCo."""
