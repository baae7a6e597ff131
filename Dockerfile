# rlhf with the tested versions. torch brings CUDA's libraries, so the host needs only the driver and NVIDIA's container
# toolkit. The image itself is untested; see docs/start/install.md.
#
#   docker build -t rlhf .
#   docker build -t rlhf --build-arg TORCH_BUILD=cu126 --build-arg VLLM_BUILD=cu129 .      drivers below 580, with vLLM
FROM python:3.14-slim AS base

# Triton needs the compiler at run time. bubblewrap is the sandbox of the code reward.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends bubblewrap g++ \
    && rm -rf /var/lib/apt/lists/*

ENV LANG=C.UTF-8 PATH=/opt/rlhf/bin:$PATH PIP_NO_CACHE_DIR=1 RLHF_VLLM=/opt/vllm
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility

# A separate stage, so that the layer with torch survives changes to the code.
FROM base AS versions
# cu126 or cu129; empty for PyPI's build, which needs driver 580.
ARG TORCH_BUILD=
COPY . /opt/source
RUN torch="$(PYTHONPATH=/opt/source python3 -m rlhf_cli.node.system "${TORCH_BUILD:-cu132}")" \
    && echo "$torch" > /opt/torch-arguments.txt \
    && sed "s/^torch==.*/${torch##* }/" /opt/source/scripts/tested-versions.txt > /opt/tested-versions.txt

FROM base
COPY --from=versions /opt/torch-arguments.txt /opt/tested-versions.txt /opt/
RUN python3 -m venv /opt/rlhf && xargs pip install < /opt/torch-arguments.txt

# Such as qlora,wandb.
ARG EXTRAS=
COPY . /opt/source
RUN pip install --constraint /opt/tested-versions.txt "/opt/source${EXTRAS:+[$EXTRAS]}"

# cu130 or cu129; empty for no vLLM.
ARG VLLM_BUILD=
RUN if [ -n "$VLLM_BUILD" ]; then rlhf install-vllm --build "$VLLM_BUILD"; fi

WORKDIR /workspace
CMD ["bash"]
