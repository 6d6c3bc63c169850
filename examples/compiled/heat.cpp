// Periodic advection and diffusion on 20 x 28 cells, divided among MPI ranks by rows.
// Usage: heat NAME ENGINE OUTPUTS, as in: mpirun -n 4 ./heat state SST 100
#include <adios2.h>
#include <mpi.h>
#include <sys/stat.h>
#include <sys/time.h>

#include <cmath>
#include <iostream>
#include <string>
#include <vector>

int main(int argc, char **argv) {
  int rank, ranks;
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  if (argc != 4) MPI_Abort(MPI_COMM_WORLD, 2);
  const size_t NY = 20, NX = 28, first = NY * rank / ranks, ny = NY * (rank + 1) / ranks - first;
  const int below = (rank + ranks - 1) % ranks, above = (rank + 1) % ranks;
  const double dt = 0.25, alpha = 0.1;

  std::vector<double> T((ny + 2) * NX);  // with a ghost row at each end
  for (size_t j = 0; j < ny; j++)
    for (size_t i = 0; i < NX; i++)
      T[(j + 1) * NX + i] = 300 + 20 * sin(2 * M_PI * i / NX) + 10 * cos(4 * M_PI * (first + j) / NY);

  {
    adios2::ADIOS adios(MPI_COMM_WORLD);
    adios2::IO io = adios.DeclareIO("output");
    io.SetEngine(argv[2]);
    io.SetParameters({{"DataTransport", "WAN"}, {"QueueLimit", "2"}});
    auto field = io.DefineVariable<double>("T", {NY, NX}, {first, 0}, {ny, NX});
    auto step_number = io.DefineVariable<int>("step");
    auto time = io.DefineVariable<double>("time");
    io.DefineAttribute<double>("alpha", alpha);
    if (rank == 0 && std::string(argv[2]) == "SST") std::cerr << "Waiting for a run to connect.\n";
    // All ranks must open the stream in the same clock second; see docs/limits.md.
    for (timeval now; rank == 0 && gettimeofday(&now, nullptr) == 0 && now.tv_usec / 100000 != 1;) {}
    MPI_Barrier(MPI_COMM_WORLD);
    const mode_t usual = umask(077);  // whoever can read a contact file can take the outputs
    if (std::string(argv[2]) != "SST") umask(usual);
    adios2::Engine output = io.Open(argv[1], adios2::Mode::Write);
    umask(usual);

    for (int step = 0; step < 5 * std::stoi(argv[3]); step++) {
      if (step % 5 == 0) {
        output.BeginStep();
        output.Put(field, &T[NX]);
        if (rank == 0) {
          output.Put(step_number, step);
          output.Put(time, step * dt);
        }
        output.EndStep();
      }
      MPI_Sendrecv(&T[NX], NX, MPI_DOUBLE, below, 0, &T[(ny + 1) * NX], NX, MPI_DOUBLE, above, 0,
                   MPI_COMM_WORLD, MPI_STATUS_IGNORE);
      MPI_Sendrecv(&T[ny * NX], NX, MPI_DOUBLE, above, 1, &T[0], NX, MPI_DOUBLE, below, 1,
                   MPI_COMM_WORLD, MPI_STATUS_IGNORE);
      const std::vector<double> old = T;
      for (size_t j = 1; j <= ny; j++)
        for (size_t i = 0; i < NX; i++) {
          const size_t k = j * NX + i;
          const double west = old[j * NX + (i + NX - 1) % NX], east = old[j * NX + (i + 1) % NX];
          const double laplacian = west + east + old[k - NX] + old[k + NX] - 4 * old[k];
          T[k] += dt * (alpha * laplacian - 0.5 * (old[k] - west));
        }
    }
    output.Close();
  }
  MPI_Finalize();
}
